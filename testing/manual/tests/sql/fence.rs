//! Runs the examples of the guide "Protect data" on PostgreSQL.

include!(concat!(env!("OUT_DIR"), "/fence.rs"));

use dlock_fixtures::PostgresServer;

const GUIDE: &str = include_str!("../../../../docs/guides/protect-data.md");
const ACCOUNT: &str = "CREATE TABLE account (id int, balance bigint); INSERT INTO account VALUES (7, 1000)";

#[tokio::test]
async fn program_adds_interest_unless_a_later_holder_has_used_the_account() -> Result<(), Error> {
    let server = PostgresServer::start();
    server.sql(ACCOUNT);
    dlocks::connect(&format!("{}?create=true&op_timeout=30s", server.url())).await?.close().await?;
    let pool = sqlx::PgPool::connect(&server.url()).await?;
    let locks = dlocks::connect("memory:?ttl=1h").await?;

    add_interest(&locks, &pool).await?;
    server.sql("UPDATE dlock_fences SET token = token * 2");
    let refusal = add_interest(&locks, &pool).await.expect_err("the token is stale");

    assert_eq!(refusal.downcast::<dlocks::Error>()?.kind(), dlocks::ErrorKind::LeaseLost);
    assert_eq!(server.sql("SELECT balance FROM account").trim(), "1010");
    Ok(())
}

#[test]
fn plain_statements_refuse_the_write_of_a_paused_holder() {
    let server = PostgresServer::start();
    server.sql(ACCOUNT);
    server.sql("ALTER TABLE account ADD COLUMN fence bigint NOT NULL DEFAULT 0");
    let run = |name: &str, token: &str, balance: &str| {
        let statement = GUIDE.lines().find_map(|line| line.strip_prefix(name)).expect("the guide has the statement");
        server.sql(&statement.trim_matches('"').replace(":token", token).replace(":balance", balance))
    };

    assert!(run("READ = ", "33", "").contains("1000"));
    assert!(run("READ = ", "34", "").contains("1000"));
    run("WRITE = ", "34", "2000");
    run("WRITE = ", "33", "1");

    assert!(!run("READ = ", "33", "").contains("2000"));
    assert_eq!(server.sql("SELECT balance FROM account").trim(), "2000");
}
