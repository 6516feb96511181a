//! What all commands have in common: warnings, time limits, signals, and looking without creating.

use crate::common::{SOON, TestStore};
use crate::shell::{expect, finish, start, terminate};
use crate::{Steps, succeeds};

const EACH_KIND: [&str; 7] = [
    "run --try k -- true",
    "acquire k --for 5m >t",
    "run $(cat t) -- true",
    "renew $(cat t) --for 5m",
    "ls",
    "show k",
    "release $(cat t)",
];

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn each_command_warns_of_eviction_and_of_an_ignored_prefix() {
    let store = TestStore::redis();
    expect(&store, "redis-cli -u $DLOCK_URL config set maxmemory 1gb maxmemory-policy allkeys-lru", 0, "OK");
    for line in EACH_KIND {
        let script = format!("DLOCK_ALLOW_TWO_HOLDERS=eviction DLOCK_PREFIX=shop dlock {line}");
        let text = expect(&store, &script, 0, "allkeys-lru");
        assert!(text.contains("DLOCK_PREFIX has no effect"), "{line}: {text}");
    }
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn redis_that_evicts_any_key_grants_no_lock_but_can_be_read_freed_and_left() {
    let [store, new] = [TestStore::redis(), TestStore::local()];
    expect(&store, "dlock acquire k --for 5m >t && dlock acquire broken --for 5m", 0, "");
    expect(&store, "redis-cli -u $DLOCK_URL config set maxmemory 1gb maxmemory-policy allkeys-lru", 0, "OK");
    for line in ["run --try other -- true", "acquire other --for 5m", "doctor"] {
        expect(&store, &format!("dlock {line}"), 78, "allow_two_holders=eviction");
    }
    for line in ["ls", "show k", "jobs", "break broken", "renew $(cat t) --for 5m", "release $(cat t)"] {
        expect(&store, &format!("dlock {line}"), 0, "allkeys-lru");
    }
    let steps = Steps::of(&store.url, &new.url);
    succeeds(&["run", "--url", &steps.both, "--try", "k", "--", "true"]);
    succeeds(&steps.switch());
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn each_command_warns_of_a_url_from_before_a_move() {
    let [old, new] = [TestStore::redis(), TestStore::local()];
    let steps = Steps::of(&old.url, &new.url);
    succeeds(&["move", "--switch", "--force", &steps.both]);
    for line in EACH_KIND {
        expect(&old, &format!("dlock {line}"), 0, "move");
    }
    for url in [steps.both, steps.new] {
        assert_eq!(expect(&old, &format!("dlock --url '{url}' run k -- true"), 0, ""), "");
    }
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn silent_pipe_outlasts_neither_the_wait_nor_a_signal() {
    let store = TestStore::redis();
    let secret = "--url \"$DLOCK_URL?op_timeout=10m&password_file=$PWD/pipe\"";
    for (source, code) in [("--url-file pipe", 78), (secret, 69)] {
        for command in ["run k -c true", "acquire k --for 1m"] {
            expect(&store, &format!("rm -f pipe; mkfifo pipe; dlock {source} {command} --wait 1s"), code, "file");
            let waiting = start(&store, &format!("exec dlock {source} {command}"));
            // This returns when `dlock` has opened the pipe.
            let _writer = std::fs::File::options().write(true).open(store.path("pipe")).unwrap();
            terminate(&waiting);
            assert_eq!(finish(waiting).0, Some(143), "{source} {command}");
        }
    }
}

#[test]
fn silent_pipe_does_not_hang_a_single_attempt() {
    let store = TestStore::local();
    expect(&store, "mkfifo pipe", 0, "");
    let commands = ["run k -c true --try", "run k -c true --wait 0s", "acquire k --for 1m --try"];
    for (code, text) in
        commands.map(|command| start(&store, &format!("exec dlock --url-file pipe {command}"))).map(finish)
    {
        assert!(code == Some(78) && text.contains("could not be read"), "{text}");
    }
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn hangup_removes_the_queue_entry_of_acquire() {
    let store = TestStore::redis();
    expect(&store, "dlock acquire k --for 5m", 0, "");
    let waiter = start(&store, "exec dlock acquire k --for 5m");
    store.wait_for_waiter("k");
    expect(&store, &format!("kill -HUP {}", waiter.id()), 0, "");
    assert_eq!(finish(waiter).0, Some(129));
    expect(&store, "dlock show --json k", 0, "\"waiters\": []");
}

#[test]
fn looking_creates_no_file_and_no_folder() {
    for setting in ["", "export DLOCK_URL=local: XDG_STATE_HOME=$PWD/state;"] {
        let store = TestStore::local();
        expect(&store, &format!("{setting} dlock ls && dlock show k && dlock jobs && dlock deadlocks"), 0, "");
        if cfg!(feature = "exporter") {
            let exporter = start(&store, &format!("{setting} exec dlock exporter --listen 0 2>$J"));
            store.wait_for("serving", SOON);
            terminate(&exporter);
            finish(exporter);
        }
        assert_eq!(expect(&store, "rm -f $J; ls -A", 0, ""), "");
    }
}

#[test]
fn slips_get_a_hint_and_pod_names_fit_the_screen() {
    let store = TestStore::local();
    let pod = "nightly-report-29012345-7d9f8b6c5d-x2k4p pid 1 report";
    expect(&store, &format!("dlock acquire deploy/production --for 5m --label '{pod}'"), 0, "");
    let listed = expect(&store, "COLUMNS=80 dlock ls", 0, pod);
    assert!(listed.lines().all(|line| line.len() <= 80), "{listed}");
    expect(&store, "dlock ls 'deploy/*'", 0, "write \"deploy/\"");
    expect(&store, "dlock rnu k -- true", 64, "`dlock run`");
}

#[test]
#[cfg(feature = "object")]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn deadlocks_fails_if_it_cannot_search_the_other_prefixes() {
    use dlock_fixtures::{HttpProxy, ObjectServer, ObjectServerKind};
    let store = TestStore::s3();
    let proxy = HttpProxy::start(store.server.as_ref().unwrap().port());
    let command = format!("dlock --url '{}' deadlocks", ObjectServer::url_at(ObjectServerKind::S3, &proxy.address()));
    expect(&store, &command, 0, "no scopes wait");
    let mut has_searched = false;
    proxy.refuse(move |request| {
        let refusal = has_searched.then(|| (503, String::new()));
        has_searched |= request.contains("dlock-waits");
        refusal
    });
    assert!(!expect(&store, &command, 69, "").contains("no scopes wait"));
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn command_tries_a_store_that_is_down_for_its_whole_wait() {
    let mut server = dlock_fixtures::RedisServer::start();
    let store = TestStore { url: server.url(), ..TestStore::local() };
    server.kill();
    for command in ["run --wait 1s k -- true", "acquire --wait 1s k --for 1m"] {
        let began = std::time::Instant::now();
        expect(&store, &format!("dlock {command}"), 69, "");
        assert!(began.elapsed().as_secs() >= 1, "{command} gave up after {:?}", began.elapsed());
    }
}
