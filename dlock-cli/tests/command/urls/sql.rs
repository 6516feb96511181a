//! Tests that all users of a database share one table, and that a password may expire.

use super::{User, expect};
use dlock_fixtures::PostgresServer;

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn users_with_their_own_schemas_share_one_table_or_are_refused() {
    let server = PostgresServer::start();
    server.sql("CREATE USER batch SUPERUSER; CREATE SCHEMA AUTHORIZATION batch");
    let user = User::new();
    let other = server.url();
    let batch = other.replace("postgres@", "batch@");
    expect(user.dlock(&batch, &["init"]), 0, &["batch.dlock_locks"]);
    for refused in
        [user.dlock(&other, &["init"]), user.try_lock(&other), user.try_lock(&format!("{other}?create=true"))]
    {
        expect(refused, 78, &["table=batch.dlock_locks"]);
    }
    let shared = format!("{other}?table=batch.dlock_locks");
    expect(
        user.dlock(
            &batch,
            &[&["run", "k", "--", "env", "-u", "DLOCK_SCOPE", super::DLOCK, "--url", &shared], super::TRY].concat(),
        ),
        75,
        &[],
    );

    // A second table that exists stays in use.
    expect(user.dlock(&format!("{other}?table=public.dlock_locks"), &["init"]), 0, &["created"]);
    expect(user.try_lock(&other), 0, &["does not exclude the clients of batch.dlock_locks"]);
    assert_eq!(server.sql("SELECT count(*) FROM public.dlock_locks WHERE key = 'k'"), "1");

    // An update changes the table that the user finds, and makes none in the user's own schema.
    server.sql("DROP TABLE batch.dlock_locks; COMMENT ON TABLE public.dlock_locks IS NULL");
    expect(user.dlock(&batch, &["init"]), 0, &["updated", "public.dlock_locks"]);

    for round in 0..5 {
        let table = format!("raced{round}");
        std::thread::scope(|scope| {
            for url in [&batch, &other] {
                let url = format!("{url}?table={table}");
                scope.spawn(move || User::new().dlock(&url, &["init"]));
            }
        });
        assert_eq!(server.sql(&format!("SELECT count(*) FROM pg_tables WHERE tablename = '{table}'")), "1");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
async fn a_new_connection_uses_the_new_password_from_the_file() {
    let server = PostgresServer::start();
    server.create_guarded_user();
    server.sql("ALTER ROLE guarded SUPERUSER");
    let user = User::new();
    let file = user.save("password", "right\n");
    let url = server.url().replace("postgres@", "guarded@") + "?create=true&password_file=" + &file;
    let locks = dlocks::connect(&url).await.unwrap();
    server.sql("ALTER ROLE guarded PASSWORD 'another one'");
    expect(user.try_lock(&url), 78, &["credentials"]);
    user.save("password", "another one\n");
    server.sql("SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity WHERE usename = 'guarded'");
    locks.lock("k").acquire().await.unwrap().release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
async fn a_read_is_repeated_after_a_serialization_failure() {
    let server = PostgresServer::start();
    let locks = dlocks::connect(&(server.url() + "?create=true")).await.unwrap();
    locks.lock("k").acquire().await.unwrap().release().await.unwrap();
    // Real failures depend on timing, so a row policy raises them: two of three reads fail.
    server.sql(
        "CREATE SEQUENCE reads; CREATE FUNCTION visible() RETURNS bool LANGUAGE plpgsql AS 'BEGIN IF \
         nextval(''reads'') % 3 <> 0 THEN RAISE serialization_failure; END IF; RETURN true; END'; CREATE USER app; \
         GRANT ALL ON dlock_locks, reads TO app; ALTER TABLE dlock_locks ENABLE ROW LEVEL SECURITY; CREATE POLICY \
         flaky ON dlock_locks USING (visible())",
    );
    let reader = dlocks::connect(&server.url().replace("postgres@", "app@")).await.unwrap();
    assert!(!reader.inspect("k").await.unwrap().is_held());
    assert_eq!(server.sql("SELECT last_value >= 3 FROM reads"), "t");
}
