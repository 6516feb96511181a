//! Runs the shell scripts of the guides. `recipes` and `pipelines` also try some of them when something goes wrong.

use crate::Steps;
use crate::common::TestStore;
use crate::shell::{blocks, expect, pages, program, script_with};

/// The scripts with these words need more than a store, so other tests run them.
const TESTED_ELSEWHERE: [&str; 3] = ["old.internal", "db.internal", "dlock exporter"];

#[test]
fn each_script_succeeds_and_starts_its_programs() {
    let pages = pages();
    let scripts = pages.iter().flat_map(|page| blocks(page)).filter(|(language, _)| *language == "sh");
    let mut count = 0;
    for (_, script) in scripts.filter(|(_, script)| !TESTED_ELSEWHERE.iter().any(|words| script.contains(words))) {
        let store = TestStore::local();
        let programs: Vec<_> = script.split("./").skip(1).filter_map(|rest| rest.split_whitespace().next()).collect();
        for name in &programs {
            program(&store, name, &format!("echo {name} >>$J"));
        }
        let quick = script.replace("sleep 60", "sleep 1");
        expect(&store, &format!("set -e; export TMPDIR=$PWD\n{quick}"), 0, "");

        // These two show a command that is skipped.
        let is_skipped = script.contains("--try") || script.contains("|| exit 0");
        let journal = store.journal();
        assert_eq!(journal.lines().collect::<Vec<_>>(), if is_skipped { Vec::new() } else { programs }, "{script}");
        count += 1;
    }
    assert!(count >= 10, "only {count} scripts were found");
}

#[test]
#[cfg(feature = "sql")]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn recipe_for_migrations_runs_once_and_leaves_the_schema_empty() {
    let (server, user) = (dlock_fixtures::PostgresServer::start(), TestStore::local());
    let script = script_with("db.internal").replace("postgres://db.internal/shop", &server.url());
    let (psql, commands) = script.split_once('\n').unwrap();
    server.sql(psql.split('\'').nth(1).unwrap());
    program(&user, "migrate", "echo migrated >>$J");
    expect(&user, &format!("set -e\n{commands}{commands}"), 0, "already done");
    assert_eq!(user.journal(), "migrated\n");
    assert_eq!(server.sql("SELECT count(*) FROM pg_tables WHERE schemaname = 'public'"), "0");
}

#[test]
fn steps_of_a_move_keep_a_job_done_and_the_tokens_growing() {
    let store = TestStore::local();
    let new = format!("local:{}", store.path("new.db").display());
    // These clients have no prefix.
    let script = |text| script_with(text).replace(" --prefix shop", "");
    let local = |text| script(text).replace("redis://old.internal", &store.url).replace("etcd://new.internal", &new);
    let token = "dlock run k -c 'echo $DLOCK_TOKEN >>$J'";
    let job = "dlock run --once-for 1 job -- true";
    expect(&store, &format!("{token} && {job} && {}", local("dlock move --prefix")), 0, "3. Roll out");

    let offset = Steps::of(&store.url, &new).new.rsplit_once('=').unwrap().1.to_owned();
    let steps = local("--switch").replace("=N", &format!("={offset}"));
    expect(&store, &format!("set -e\n{steps}\n{token}\n{job}"), 0, "already done");

    let tokens: Vec<u64> = store.journal().lines().map(|line| line.parse().unwrap()).collect();
    assert!(tokens[1] > tokens[0] + offset.parse::<u64>().unwrap(), "{tokens:?}");
}

#[test]
#[cfg(feature = "exporter")]
fn exporter_serves_the_state_of_the_store() {
    use crate::shell::{finish, start, terminate};

    let store = TestStore::local();
    expect(&store, "dlock acquire deploy --for 10m", 0, "");
    let port = dlock_fixtures::free_port();
    let exporter = start(&store, &format!("exec {} --listen {port}", script_with("dlock exporter").trim()));
    let shows_lock = |(_, page): (u16, String)| page.contains(r#"dlock_store_held_locks{group="deploy"} 1"#);
    dlock_fixtures::wait_until("the exporter shows the lock", crate::common::SOON, || {
        dlock_fixtures::http(port, "GET /metrics").is_some_and(shows_lock)
    });
    terminate(&exporter);
    finish(exporter);
}
