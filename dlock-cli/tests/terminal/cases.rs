//! Scripts and terminal situations that must work under `dlock run` as they do under `flock`.
//!
//! bash runs each script. `$LOCK` is the words in front of a command, and stands for `$TOOL $KEY $DASHES`. `$FREE`
//! waits until the lock is free, because `flock` exits before the processes that have inherited its lock.

pub(crate) struct Case {
    pub(crate) name: &'static str,
    pub(crate) script: &'static str,
    /// The text to wait for, and the keys to press then.
    pub(crate) keys: &'static [(&'static str, &'static str)],
    /// The lines of output and the script's status, separated by `|`.
    pub(crate) output: &'static str,
    /// The different output under `dlock run`, and the words of the manual that state the difference.
    pub(crate) difference: Option<(&'static str, &'static str)>,
    /// A part of the messages of `dlock`. If this is empty, `dlock` must print nothing.
    pub(crate) message: &'static str,
    /// Other cases also run in a session without a controlling terminal.
    pub(crate) needs_terminal: bool,
    /// The full test run repeats such a case 20 times.
    pub(crate) races: bool,
}

const fn case(name: &'static str, script: &'static str, output: &'static str) -> Case {
    Case { name, script, keys: &[], output, difference: None, message: "", needs_terminal: false, races: false }
}

impl Case {
    const fn keys(self, keys: &'static [(&'static str, &'static str)]) -> Self {
        Self { keys, ..self }
    }

    const fn differs(self, output: &'static str, statement: &'static str) -> Self {
        Self { difference: Some((output, statement)), ..self }
    }

    const fn says(self, message: &'static str) -> Self {
        Self { message, ..self }
    }

    const fn at_terminal(self) -> Self {
        Self { needs_terminal: true, ..self }
    }

    const fn racing(self) -> Self {
        Self { races: true, ..self }
    }
}

/// Files in each script's folder.
pub(crate) const HELPERS: [(&str, &str); 4] = [
    // `bash count SIGNAL` waits for the signal, stops slowly, and prints how often the signal has arrived.
    (
        "count",
        r#"exec 2>/dev/null; n=0; trap 'n=$((n + 1))' $1; echo ready; echo $$ >ready
        until [ $n != 0 ]; do sleep 0.02; done; for i in {1..15}; do sleep 0.02; done; echo "got $n $1""#,
    ),
    // `sh await FILE` waits until the file has content.
    ("await", r#"until [ -s "$1" ]; do sleep 0.02; done"#),
    // `sh asleep PID` waits until the process sleeps.
    ("asleep", "until grep -q ') S ' /proc/$1/stat; do sleep 0.02; done"),
    // `sh idle` waits for a signal.
    ("idle", "echo ready; echo $$ >ready; exec sleep 60"),
];

const CTRL_C: &[(&str, &str)] = &[("ready", "\u{3}")];
const ANSWER: &[(&str, &str)] = &[("ready", "yes\n")];

#[rustfmt::skip]
pub(crate) const CASES: &[Case] = &[
    // What the command inherits and returns.
    case("exit status", "$LOCK sh -c 'echo out; echo err >&2; exit 7'", "out|err|exit 7"),
    case("death by a signal", "$LOCK sh -c 'kill -TERM $$'; echo $?", "143|exit 0"),
    case("odd arguments", r"$LOCK printf '<%s>\n' '' 'a b' -- --help '*'", "<>|<a b>|<-->|<--help>|<*>|exit 0"),
    case("bytes that are not UTF-8", r"$LOCK printf %s $'\xff' | od -An -tx1", " ff|exit 0"),
    case("piped input", "seq 3 | $LOCK tac", "3|2|1|exit 0"),
    case("the rest of a shared input", "seq 2 | { $LOCK sh -c 'read a; echo $a'; cat; }", "1|2|exit 0"),
    case("a closed pipe", "$LOCK yes | head -1; echo ${PIPESTATUS[0]}", "y|141|exit 0"),
    case("further descriptors", "$LOCK sh -c 'echo three >&3; cat <&9' 3>&1 9<<<nine", "three|nine|exit 0"),
    case("an argument from <()", "$LOCK cat <(echo inner)", "inner|exit 0"),
    case("umask, limits, folder", "umask 027; ulimit -n 77; mkdir d; $LOCK sh -c 'umask; ulimit -n; ls -d d'", "0027|77|d|exit 0"),
    case("blocked signals", "$LOCK grep SigBlk /proc/self/status", "SigBlk:\t0000000000000000|exit 0"),
    case("ignored signals", "trap '' HUP TSTP; $LOCK sh -c 'kill -HUP $$; kill -TSTP $$; echo alive'", "alive|exit 0"),
    case("a script without #!", "echo 'echo ran $1' >s; chmod +x s; $LOCK ./s it", "ran it|exit 0"),
    case("a missing command", "$LOCK ./nothing; echo $?", "69|exit 0")
        .differs("127|exit 0", "can't be executed, or was not found").says("nothing"),
    // The options of flock.
    case("-c", "$TOOL $KEY -c 'echo {1..2} | tr 1 x; exit 4'", "x 2|exit 4"),
    case("-n and -E", "$LOCK env -u DLOCK_SCOPE $TOOL -n -E 9 $KEY $DASHES echo both; echo $?", "9|exit 0").says("could not get"),
    case("long options", "$LOCK env -u DLOCK_SCOPE $TOOL --exclusive --timeout 1.5 --conflict-exit-code 8 $KEY --command 'echo both'; echo $?", "8|exit 0")
        .says("could not get"),
    case("--nonblock", "$LOCK env -u DLOCK_SCOPE $TOOL --nonblock $KEY $DASHES echo both; echo $?", "1|exit 0")
        .differs("75|exit 0", "The exit status for a held lock is 75").says("could not get"),
    case("-s", "$TOOL -s $KEY $DASHES env -u DLOCK_SCOPE $TOOL -sn $KEY $DASHES echo both", "both|exit 0"),
    // Processes that outlive the command.
    case("tee >(gzip)", "$LOCK bash -c 'seq 300000 | tee >(gzip >d.gz) >/dev/null'; $FREE; zcat d.gz | wc -l", "300000|exit 0").racing(),
    case("exec > >(sort)", "$LOCK bash -c 'exec > >(sort -r); seq 3'; $FREE", "3|2|1|exit 0").racing(),
    case("a background job", "$LOCK sh -c '(sleep 0.3; echo late) &'; $FREE; echo free", "late|free|exit 0").racing(),
    case("nohup", "$LOCK sh -c 'nohup sh -c \"sleep 0.3; echo late\" </dev/null >o 2>&1 &'; $FREE; cat o", "late|exit 0").racing(),
    case("a job in its own group", "$LOCK sh -c 'timeout 60 sh -c \"sleep 0.3; echo late\" &'; $FREE; echo free", "late|free|exit 0").racing(),
    case("a chain of orphans", "echo '[ $1 = 0 ] && echo last || { sh c $(($1 - 1)) & }' >c; $LOCK sh c 30; $FREE; echo free", "last|free|exit 0")
        .racing(),
    case("setsid &", "$LOCK sh -c 'setsid sh -c \"sh await go; echo alive >o\" &'; echo >go; sh await o; cat o", "alive|exit 0").racing(),
    case("setsid -f", "$LOCK setsid -f sh -c 'sh await go; echo alive >o'; echo >go; sh await o; cat o", "alive|exit 0").racing(),
    case("the caller's own helper", "$LOCK echo text > >(cat >o); sh await o; cat o", "text|exit 0").racing(),
    case("an endless background job", "[ $KEY = k ] && TOOL+=' --linger 0.2'; $TOOL $KEY -c 'sleep 60 & echo $! >p'; kill $(<p) 2>&-; echo $?", "0|exit 0")
        .differs("1|exit 0", "Then they get SIGTERM").says("--linger"),
    // Signals from other programs.
    // If a signal reaches `timeout` before its `fork` has returned, it exits and leaves the command running.
    case("timeout in front",
        "timeout 60 $LOCK bash count TERM & sh await ready; sh asleep $!; kill -ALRM $!; wait; $FREE",
        "ready|got 1 TERM|exit 0").racing(),
    case("a signal to the group", "exec 2>/dev/null; set -m; $LOCK sh -c 'bash count TERM; :' & sh await ready; kill %1; wait; $FREE", "ready|got 1 TERM|exit 0")
        .racing(),
    case("SIGKILL to the group", "exec 2>/dev/null; set -m; $LOCK sh idle & sh await ready; kill -9 %1; wait; $FREE; echo free", "ready|free|exit 0").racing(),
    case("SIGINT to a script's group", "exec 2>/dev/null; set -m; bash -c '$LOCK sh idle; echo next' & set +m; sh await ready; kill -INT -$!; wait $!; echo $?",
        "ready|130|exit 0").racing(),
    case("a signal to the tool alone", "exec 2>/dev/null; $LOCK sh idle & sh await ready; kill $!; wait; kill $(<ready); echo $?", "ready|0|exit 0")
        .differs("ready|1|exit 0", "passes SIGTERM, SIGINT, SIGHUP, SIGQUIT, SIGUSR1 and SIGUSR2 on to the command"),
    // The terminal.
    case("a prompt", "$LOCK sh -c 'echo ready; read a; echo \"<$a>\"'; read b; echo \"<$b>\"", "ready|yes|<yes>|more|<more>|exit 0")
        .keys(&[("ready", "yes\n"), ("<yes>", "more\n")]),
    case("a prompt with piped input", "echo data | $LOCK sh -c 'echo ready; read a </dev/tty; echo \"<$a>\"; cat'", "ready|yes|<yes>|data|exit 0").keys(ANSWER),
    case("a password", "$LOCK sh -c 'stty -echo </dev/tty; echo ready; read a </dev/tty; stty echo </dev/tty; echo ${#a}' </dev/null", "ready|3|exit 0")
        .keys(ANSWER),
    case("a prompt in $()", "a=$($LOCK sh -c 'echo ready >&2; head -1'); echo \"<$a>\"", "ready|yes|<yes>|exit 0").keys(ANSWER),
    case("a pager behind", "$LOCK sh -c 'echo page; sh await go' | { read p; echo ready; read a </dev/tty; echo $p $a; echo >go; }", "ready|yes|page yes|exit 0")
        .keys(ANSWER),
    case("a prompt in front", "{ sh await go; echo ready >&2; head -1; } | $LOCK sh -c 'echo >go; tr a-z A-Z'", "ready|yes|YES|exit 0").keys(ANSWER),
    case("Ctrl-D", "$LOCK sh -c 'echo ready; cat >o; wc -l <o'", "ready|a|1|exit 0").keys(&[("ready", "a\n\u{4}")]),
    case("a new window size", "$LOCK bash count WINCH & sh await ready; stty cols 97; wait", "ready|got 1 WINCH|exit 0").at_terminal(),
    case("stty tostop", "stty tostop; $LOCK echo text", "text|exit 0").at_terminal(),
    case("a shell with job control", "$LOCK bash -c 'set -m; sh -c \"echo ready; head -1\"'; read b; echo $b", "ready|yes|yes|more|more|exit 0")
        .keys(&[("ready", "yes\n"), ("yes\r\nyes", "more\n")]),
    case("& and fg", "exec 3>&1 >/dev/null; set -m; $LOCK head -1 >&3 & until [ -n \"$(jobs -s)\" ]; do sleep 0.02; done; echo ready >&3; fg", "ready|yes|yes|exit 0")
        .keys(ANSWER),
    case("Ctrl-C stops a script", "$LOCK sh idle; echo next", "ready|signal 2").keys(CTRL_C).racing(),
    case("Ctrl-C stops a loop", "for n in 1 2; do $LOCK sh idle </dev/null; done; echo next", "ready|signal 2").keys(CTRL_C).racing(),
    case("Ctrl-C stops a pipeline", "$LOCK sh idle | cat; echo next", "ready|signal 2").keys(CTRL_C).racing(),
    case("Ctrl-C arrives once", "trap : INT; $LOCK bash count INT; $FREE", "ready|got 1 INT|exit 0").keys(CTRL_C).racing(),
    case("Ctrl-C reaches a grandchild once", "trap : INT; $LOCK sh -c 'bash count INT; :'; $FREE", "ready|got 1 INT|exit 0").keys(CTRL_C).racing(),
    case("a command that handles Ctrl-C", "$LOCK bash -c 'trap \"exit 3\" INT; echo ready; while :; do sleep 0.02; done'; echo next $?", "ready|signal 2")
        .keys(CTRL_C).differs("ready|next 3|exit 0", "If the command handles Ctrl-C").racing(),
    case("Ctrl-\\", "ulimit -c 0; trap : QUIT; exec 2>/dev/null; $LOCK bash count QUIT; $FREE", "ready|got 1 QUIT|exit 0").keys(&[("ready", "\u{1c}")]).racing(),
    case("Ctrl-Z", "set -m; $LOCK bash -c 'trap \"exit 5\" CONT; echo ready; for ((;;)); do read -t 0.02; done'; echo $?; kill -9 %1 2>&-; :", "ready|148|exit 0")
        .keys(&[("ready", "\u{1a}")]).differs("ready|5|exit 0", "Ctrl-Z does not suspend").racing(),
];
