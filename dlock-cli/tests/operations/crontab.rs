//! What `dlock cron --check` makes of each form of a crontab.

use crate::common::stderr;
use std::io::Write;
use std::process::{Output, Stdio};
use std::time::{Duration, SystemTime};

fn check(crontab: impl AsRef<[u8]>) -> Output {
    let mut command = crate::dlock(&["cron", "--check", "-"]);
    command.env("TZ", "Asia/Tokyo").env("DLOCK_URL", "no store").current_dir("/tmp");
    let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    process.stdin.take().unwrap().write_all(crontab.as_ref()).unwrap();
    process.wait_with_output().unwrap()
}

/// Returns the key, line, place, zone and next time of each job, and the warnings.
#[track_caller]
pub(crate) fn accepted(crontab: impl AsRef<[u8]>) -> (Vec<Vec<String>>, String) {
    let output = check(&crontab);
    assert!(output.status.success(), "{}: {}", crontab.as_ref().escape_ascii(), stderr(&output));
    let table = String::from_utf8_lossy(&output.stdout);
    assert!(table.ends_with("commands start in /tmp\n"), "{table}");
    let rows = table.lines().filter(|row| row.starts_with("cron/"));
    (rows.map(|row| row.split_whitespace().map(str::to_owned).collect()).collect(), stderr(&output))
}

#[track_caller]
fn only_job(crontab: impl AsRef<[u8]>) -> Vec<String> {
    let (mut jobs, warnings) = accepted(&crontab);
    assert!(jobs.len() == 1 && warnings.is_empty(), "{}: {jobs:?} {warnings}", crontab.as_ref().escape_ascii());
    jobs.remove(0)
}

/// The weekday of the date that a job's row shows, with Sunday as 0.
fn weekday(job: &[String]) -> u64 {
    let midnight = humantime::parse_rfc3339(&format!("{}T00:00:00Z", &job[4][..10])).unwrap();
    (midnight.duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs() / 86_400 + 4) % 7
}

#[test]
fn each_form_of_a_schedule_has_the_times_of_cron() {
    for (fields, next) in [
        ("30 3 * * *", "T03:30:00"),
        ("@hourly", ":00:00"),
        ("@daily", "T00:00:00"),
        ("@midnight", "T00:00:00"),
        ("@monthly", "-01T00:00:00"),
        ("@yearly", "-01-01T00:00:00"),
        ("@annually", "-01-01T00:00:00"),
        ("15 30 3 * * * *", "T03:30:15"),
        ("*/60 4 * * *", "T04:00:00"),
        ("-05\t04  29 Feb *\t-n", "-02-29T04:05:00"),
        ("0 0 L april ?", "-04-30T00:00:00"),
    ] {
        let job = only_job(format!("{fields} true"));
        assert!(
            job[1..4] == ["1", "once", "Asia/Tokyo"] && job[4].ends_with(&format!("{next}+09:00")),
            "{fields}: {job:?}"
        );
        assert_eq!(job[0], only_job("@daily true")[0], "{fields}");
    }
    for fields in ["@weekly", "0 0 * * 7", "0 0 * * Sunday"] {
        assert_eq!(weekday(&only_job(format!("{fields} true"))), 0, "{fields}");
    }
    assert_eq!(only_job("@reboot true")[2..], ["everywhere", "-", "at", "the", "start"]);
    assert_eq!(only_job("# dlock: everywhere\n@daily true")[2], "everywhere");
}

#[test]
fn both_day_fields_must_match_if_one_begins_with_a_star() {
    let lines: String = (0..7).map(|day| format!("0 0 */2 * {day} echo {day}\n")).collect();
    let (jobs, warnings) = accepted(lines);
    assert!(warnings.contains("line 7: as in cron, both the day and the weekday"), "{warnings}");
    assert!(jobs.iter().map(|job| weekday(job)).eq(0..7), "{jobs:?}");
    assert!(jobs.iter().all(|job| job[4][8..10].parse::<u8>().unwrap() % 2 == 1), "{jobs:?}");
    // Otherwise, either is enough.
    let next = humantime::parse_rfc3339(&only_job("0 0 13 * 5 true")[4].replace("+09:00", "Z")).unwrap();
    assert!(next < SystemTime::now() + Duration::from_secs(8 * 86_400));
}

#[test]
fn zone_applies_to_the_later_lines_and_tz_to_none() {
    let (jobs, _) = accepted("TZ=UTC\n0 3 * * * a\nCRON_TZ='Asia/Kolkata'\n0 3 * * * b\nCRON_TZ=\n0 3 * * * c\n");
    let shown: Vec<_> = jobs.iter().map(|job| format!("{} {}", job[3], &job[4][11..])).collect();
    assert_eq!(shown, ["Asia/Tokyo 03:00:00+09:00", "Asia/Kolkata 03:00:00+05:30", "Asia/Tokyo 03:00:00+09:00"]);
    assert!(only_job("CRON_TZ=Pacific/Marquesas\n0 3 * * * a")[4].ends_with("T03:00:00-09:30"));
}

#[test]
fn key_of_a_command_is_a_hash_of_its_bytes_in_any_encoding() {
    let utf_8 = "0 4 * * * ./backup # für das Büro\n";
    let marked = || "\u{feff}".encode_utf16().chain(utf_8.encode_utf16());
    // Stored histories have these keys.
    for (crontab, key) in [
        (&b"0 4 * * * ./backup # f\xfcr das B\xfcro\n"[..], "cron/backup-e63eb9ee"),
        (b"0 4 * * * ./backup # f\xa8\xb9r das B\xa8\xb9ro\r\n", "cron/backup-5856cfec"),
        (b"# dlock: name=gr\xf6\xdfe\n@daily true", "cron/größe"),
        (utf_8.as_bytes(), "cron/backup-cc0694fc"),
        (&[b"# gr\xf6\xdfe\nA=\xfc\n", utf_8.as_bytes()].concat(), "cron/backup-cc0694fc"),
        (&marked().flat_map(u16::to_le_bytes).collect::<Vec<_>>(), "cron/backup-cc0694fc"),
        (&marked().flat_map(u16::to_be_bytes).collect::<Vec<_>>(), "cron/backup-cc0694fc"),
    ] {
        assert_eq!(only_job(crontab)[0], key, "{}", crontab.escape_ascii());
    }
    assert!(only_job("@daily sed s/\u{fffd}//")[0].starts_with("cron/sed-"));
    // In Shift JIS, the second byte of this character is that of a backslash.
    only_job(b"@daily true # \x95\x5c");
}

#[test]
fn damaged_text_or_a_continued_line_is_refused_in_any_encoding() {
    let marked: Vec<_> = "\u{feff}@daily rm -r /tmp/a".encode_utf16().flat_map(u16::to_le_bytes).collect();
    for (crontab, advice) in [
        (&marked[..marked.len() - 1], "save the file as UTF-8"),
        (&marked[2..], "save the file as UTF-8"),
        (b"@daily echo \xfc \\", "continued lines"),
        ("@daily echo ü\\".as_bytes(), "continued lines"),
    ] {
        let output = check(crontab);
        assert!(output.status.code() == Some(64) && stderr(&output).contains(advice), "{output:?}");
    }
}

#[test]
fn key_depends_only_on_the_command_or_the_name() {
    // Fleets that run different releases must agree on this key.
    let key = "cron/report-1163310f";
    for crontab in [
        &b"0 3 * * * /opt/report --all"[..],
        b"\xef\xbb\xbf@daily /opt/report --all\r\n",
        b"# gr\xf6\xdfe\r\n\r\nA = \"b c\"\nMAILTO=\"\"\n  \t5 4 * * 1\t/opt/report --all  \r\n",
        &"\u{feff}@daily /opt/report --all\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>(),
        b"A=b\n\xef\xbb\xbf@daily /opt/report --all",
        b"0 3 * * * /opt/report --all\n0 4 * * * /opt/report --all\n",
        b"# dlock: name=report-1163310f\n0 3 * * * /opt/other",
        b"# dlock: name=old\n#0 3 * * * /opt/old\n\n0 3 * * * /opt/report --all",
    ] {
        assert_eq!(only_job(crontab)[0], key, "{}", crontab.escape_ascii());
    }
    for (command, program) in [
        ("/opt/report --some", "report"),
        ("cd /srv/app && PASSWORD='a hunter2' B=$(cat x hunter2) bin/rake db", "rake"),
        ("~/bin/sync.sh", "sync.sh"),
        ("7z a x", "7z"),
        ("[ -e x ] || y", "job"),
    ] {
        let other = &only_job(format!("@daily {command}"))[0];
        assert!(other != key && other.rsplit_once('-').unwrap().0 == format!("cron/{program}"), "{other}");
    }
    let (jobs, _) = accepted("@reboot x\n@daily x\n#DLOCK: attempts=2, name=\"b/c\"\n@daily x");
    assert!(jobs.len() == 3 && jobs[2][0] == "cron/b/c", "{jobs:?}");
}

#[test]
fn lines_with_one_key_have_the_earliest_time() {
    let first = |lines: &str| only_job(lines)[4].clone();
    let (leap, yearly) = ("0 0 29 2 * x\n", "0 0 1 1 * x\n");
    assert_eq!(first(&format!("{leap}{yearly}")), first(leap).min(first(yearly)));
}

#[test]
fn doubtful_line_gets_a_warning_with_its_number() {
    for (crontab, jobs, warning) in [
        ("@daily a\nA=b", 1, "line 2: as in cron, A applies only to the jobs below"),
        ("@daily a\nMAILTO=ops", 1, "line 2: dlock sends no mail"),
        ("\n@daily date +%F", 1, "line 2: % stays in the command"),
        ("@daily a\n0 0 31 2 * b", 1, "line 2: the entry is skipped"),
        ("*/90 * * * * a", 1, "line 1: as in cron, the step"),
        ("PATH=$PATH:/opt\n@daily /a", 1, "line 1: as in cron, $PATH is not expanded"),
        ("@daily nosuchuser /bin/true", 1, "line 1: \"nosuchuser\" is not a program"),
        ("# dlock: name=a\n\n@daily b", 1, "line 3: the options in line 1"),
        ("@daily /bin/bash -l -c 'cd /app/releases/20270101090000 && bin/rake a'", 1, "line 1: the command seems"),
        ("@daily /srv/releases/17/artisan schedule:run", 1, "next deployment changes the job's key"),
        ("@daily /srv/app-2027-01-01T09-00/run", 1, "/app/current"),
        ("@daily /srv/0123456789abcdef0123456789abcdef01234567/run", 1, "/app/current"),
        (
            "* * * * * /m/bin/magento cron:run 2>&1 | grep -v \"Ran jobs by schedule\" >> /m/log",
            1,
            "line 1: the command ends in `grep -v`",
        ),
        ("@daily /a | /bin/grep -Ev 'b|c' 2>&1", 1, "`grep -v`"),
        ("@daily flock -x /var/lock/dumps ./dump", 1, "line 1: flock excludes only this machine's"),
        ("@daily su app -c '/usr/bin/flock /var/lock/dumps ./import'", 1, "`dlock run KEY"),
        ("@daily (flock 9 && ./dump) 9>/var/lock/dumps", 1, "`dlock run KEY"),
        ("@daily su app -c 'cd /a && ./work >log 2>&1 &'", 1, "line 1: the command of su ends in &"),
        ("@daily runuser app -c './work &'", 1, "line 1: the command of runuser ends in &"),
        ("# nothing", 0, "has no job"),
    ] {
        let (found, warnings) = accepted(crontab);
        assert!(
            found.len() == jobs && warnings.contains(warning) && warnings.lines().count() == 1,
            "{crontab}: {warnings}"
        );
    }
    only_job("@daily date +\\%F # 100\\%\nMAILTO=");
    only_job("# dlock: name=a\n@daily /app/releases/20270101090000/run");
    only_job("@daily /app/releases/current/run --limit 1000000000 https://example.com/20270101090000");
    only_job("@daily /a | grep -v b || true");
    only_job("@daily /a | grep -q ok");
    only_job("@daily su app -c './work 2>&1' && su app -c 'setsid ./daemon &'");
    only_job("# dlock: everywhere\n@daily flock /var/lock/a /a");
    only_job("@daily /usr/sbin/runuser -u app -- sh -c './work &'");
    only_job("@daily /count-flock >/var/log/flock");
}

#[test]
fn unknown_user_gets_a_warning_before_each_form_of_a_command() {
    for command in [
        "$APP/bin/update",
        "${APP}/bin/update",
        "\"$APP/bin/update\"",
        "'/opt/my app/update'",
        "~/bin/update",
        "./update",
        "../bin/update",
        ". /etc/profile; update",
        "bin/update",
        "`which update`",
        "RAILS_ENV=production update",
        "ulimit -n 100; update",
    ] {
        let (_, warnings) = accepted(format!("1 0 * * * app-mirror {command}"));
        assert!(warnings.contains("line 1: \"app-mirror\" is not a program"), "{command}: {warnings}");
        assert!(warnings.contains("runuser -u app-mirror --") && warnings.lines().count() == 1, "{warnings}");
    }
}

#[test]
fn program_or_word_of_the_shell_is_not_taken_for_a_user() {
    for command in [
        "$APP/bin/update",
        "sh $APP/bin/update",
        "find . -delete",
        "ls ~/mail",
        "cd $APP && ./update",
        ". ~/.profile; update",
        "A=1 ./update",
        "case $A in a) ./update;; esac",
        "until ./update; do sleep 1; done",
        "trap './clean' EXIT; ./update",
        "pushd ~/app; ./update",
        "not-installed-here --config=/etc/a",
        "not-installed-here >/var/log/a",
        "not-installed-here https://example.com/a",
    ] {
        only_job(format!("1 0 * * * {command}"));
    }
    for command in ["echo $HOME", "php8.2 bin/console clean", "backup.sh ~/data", "rails A=1 x", "vault read a/b"] {
        only_job(format!("PATH=/opt/app/bin\n1 0 * * * {command}"));
    }
}

#[test]
fn options_are_read_as_people_type_them_and_leave_the_key_alone() {
    let key = &only_job("@daily x")[0];
    for (comment, shown) in [
        ("# dlock: overlap late=10m timeout=1h30m", "overlap late=10m timeout=1h30m"),
        (
            "\u{feff}#DLOCK:\ttimeout=\"1.5h\",\u{a0}late='600'\r\n## dlock : overlap \r",
            "overlap late=10m timeout=1h30m",
        ),
        ("# dlock overlap", "overlap"),
        ("# dlock timeout=90s attempts=2", "attempts=2 timeout=1m30s"),
        ("# dlock overlaps nothing", ""),
    ] {
        let job = only_job(format!("{comment}\n@daily x"));
        assert!(job[0] == *key && job[5..].join(" ") == shown, "{comment}: {job:?}");
    }
}

#[test]
fn crontabs_of_the_manual_are_accepted_without_a_warning() {
    let pages = crate::shell::pages();
    let blocks = pages.iter().flat_map(|page| crate::shell::blocks(page));
    let crontabs: Vec<_> = blocks.filter(|(language, _)| *language == "crontab").collect();
    assert!(crontabs.len() >= 4);
    for (_, crontab) in crontabs {
        assert_eq!(accepted(crontab).1, "", "{crontab}");
    }
}

#[test]
fn wrong_or_ambiguous_line_is_refused_with_its_number_and_without_its_command() {
    for (lines, number, advice) in [
        ("0 0 3 * * * hunter2", 2, "write five, or seven"),
        ("0 3 * * * 2030 hunter2", 2, "write five, or seven"),
        ("0 0 3 * * MON-FRI hunter2", 2, "write five, or seven"),
        ("0 0 3 * * * 2030 hunter2", 2, "year"),
        ("* * * * * * * * hunter2", 2, "more than seven"),
        ("0 3 * * hunter2", 2, "the weekday is missing"),
        ("0 3 * * *", 2, "no command"),
        ("hunter2 --all", 2, "not an entry, a variable or a comment"),
        ("0 24 * * * hunter2", 2, "the hour \"24\" is not valid; write 0 to 23"),
        ("0 22-2 * * * hunter2", 2, "from low to high"),
        ("*/0 * * * * hunter2", 2, "the minute"),
        ("0\u{a0}3 * * * hunter2", 2, "U+00A0"),
        ("~ 3 * * * hunter2", 2, "would disagree"),
        ("0 1~5 * * * hunter2", 2, "would disagree"),
        ("@every 5m hunter2", 2, "@hourly"),
        ("0 3 * * * root hunter2", 2, "does not switch users"),
        ("@daily nobody hunter2", 2, "write `/usr/sbin/runuser -u nobody -- sh -c 'COMMAND'`"),
        ("@daily\tnobody\thunter2", 2, "write `su -s /bin/sh nobody -c 'COMMAND'`"),
        ("@daily hunter2 \\\n", 2, "continued lines"),
        ("# a\r@daily hunter2\r# b", 2, "carriage return"),
        ("@\0d\0", 2, "UTF-8"),
        ("CRON_TZ=Mars/Olympus", 2, "Mars/Olympus"),
        ("export A=hunter2", 2, "NAME=value"),
        ("A=\"hunter2\" # b", 2, "quote"),
        ("# dlock: everywere\n@daily x", 2, "is not an option"),
        ("# dlock: attempts=0\n@daily x", 2, "at least 1"),
        ("# dlock: late=soon\n@daily x", 2, "late=\"soon\" is not valid"),
        ("# dlock: late=0\n@daily x", 2, "at least 1s"),
        ("# dlock: late=10M\n@daily x", 2, "minutes or months"),
        ("# dlock: late=10 min\n@daily x", 2, "is not an option"),
        ("# dlock: timeout=0s\n@daily x", 2, "leave it out"),
        ("# dlock timeout=-1h\n@daily x", 2, "negative"),
        ("# dlock: timeout\n@daily x", 2, "timeout needs a value"),
        ("# dlock: late = 10m\n@daily x", 2, "late needs a value"),
        ("# dlock: timeout=1h timeout=2h\n@daily x", 2, "repeats"),
        ("# dlock: overlap=false\n@daily x", 2, "takes no value"),
        ("# dlock: overlap attempts=1\n@daily x", 2, "conflicts"),
        ("# dlock: attempts=2\n# dlock: overlap\n@daily x", 3, "conflicts"),
        ("# dlock: late=1m\n@reboot x", 3, "no scheduled times"),
        ("@daily x hunter2 # dlock: overlap", 2, "line of its own"),
        ("# dlock: name=cron/a\n@daily x", 2, "write name=a"),
        ("# dlock: name=a name=b\n@daily x", 2, "repeats"),
        ("# dlock everywhere", 2, "no job follows"),
        ("@daily x hunter2 # dlock: everywhere", 2, "line of its own"),
        ("# dlock: name=a\n# @daily x\n@daily y", 4, "may belong"),
        ("@daily x hunter2\n0 0 * * * x hunter2", 3, "like line 2, and the same schedule"),
        ("@daily x\nA=hunter2\n@hourly x", 4, "other variables"),
        ("@daily x\n# dlock: everywhere\n@hourly x", 4, "other options"),
        ("# dlock: name=a\n@daily x\n# dlock: name=a\n@hourly y", 5, "another command"),
    ] {
        let output = check(format!("@daily true\n{lines}"));
        let message = stderr(&output);
        assert!(output.status.code() == Some(64) && output.stdout.is_empty(), "{lines:?}: {output:?}");
        assert!(message.contains(&format!("line {number}: ")) && message.contains(advice), "{lines:?}: {message}");
        assert!(!message.contains("hunter2") && message.lines().count() == 1, "{lines:?}: {message}");
    }
}

#[test]
fn file_that_is_endless_missing_or_a_folder_is_refused() {
    for (file, reason) in [("/dev/zero", "larger than 1 MiB"), ("/missing", "No such file"), ("/", "a folder")] {
        let message = crate::fails(64, &["cron", "--check", file]);
        assert!(message.contains(file) && message.contains(reason), "{message}");
    }
}

#[test]
fn fleet_needs_a_store_and_a_prefix() {
    assert!(!crate::succeeds(&["cron", "--help"]).contains("default"));
    assert!(crate::fails(78, &["--prefix", "shop", "cron", "/dev/null"]).contains("DLOCK_URL"));
    assert!(crate::fails(64, &["--url", "memory:", "cron", "/dev/null"]).contains("--prefix"));
    assert!(crate::fails(64, &["--url", "memory:", "--prefix", "", "cron", "/dev/null"]).contains("--prefix"));
}
