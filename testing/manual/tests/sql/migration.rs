//! Follows the recipe for migrations on a new database, with sqlx's migrator, from three processes at once.

use dlock_fixtures::{MariaDbServer, PostgresServer};
use sqlx::{Connection, MySqlConnection, PgConnection};
use sqlx_core::migrate::Migrator;
use std::env::{current_exe, var};
use std::process::{Command, Stdio};

type Error = Box<dyn std::error::Error + Send + Sync>;

const GUIDE: &str = include_str!("../../../../docs/guides/run-a-job.md");
/// The variable that makes this test program a replica, and names the application's database.
const DATABASE: &str = "DLOCK_TEST_MIGRATED_DATABASE";
const MIGRATED: &str = "this replica has migrated";

mod guide {
    /// The guide's `migrate` only prints a line, so this macro puts a real migration in its place.
    macro_rules! println {
        ("migrating") => {
            super::run_migrator().await?
        };
    }

    include!(concat!(env!("OUT_DIR"), "/migration.rs"));

    pub(super) fn run() -> Result<(), Error> {
        main()
    }
}

async fn run_migrator() -> Result<(), Error> {
    let migrator = Migrator::new(std::env::current_dir()?).await?;
    let url = var(DATABASE)?;
    if url.starts_with("postgres") {
        migrator.run(&mut PgConnection::connect(&url).await?).await?;
    } else {
        migrator.run(&mut MySqlConnection::connect(&url).await?).await?;
    }
    println!("{MIGRATED}");
    Ok(())
}

/// Returns the quoted text of the recipe's line that begins with `start`.
fn quoted(start: &str) -> &'static str {
    let line = GUIDE.lines().find(|line| line.starts_with(start));
    line.and_then(|line| line.split('\'').nth(1)).expect("the recipe has this line")
}

/// Starts three replicas, each of which runs `test` again, and checks what they leave in the application's schema.
fn follow_recipe(test: &str, url: &str, schema: &str, sql: impl Fn(&str) -> String) -> Result<(), Error> {
    let folder = tempfile::tempdir()?;
    std::fs::write(folder.path().join("1_orders.sql"), "CREATE TABLE orders (id int)")?;
    std::fs::write(folder.path().join("2_first_order.sql"), "INSERT INTO orders VALUES (1)")?;
    sql(quoted("psql "));
    let (_, parameters) = quoted("export DLOCK_URL=").split_once('?').ok_or("the recipe's URL has no parameters")?;

    let mut command = Command::new(current_exe()?);
    command.args(["--exact", test, "--nocapture"]).current_dir(folder.path()).stdout(Stdio::piped());
    command.env(DATABASE, url).env("DLOCK_URL", format!("{url}?{parameters}&op_timeout=30s"));
    let mut migrations = 0;
    for replica in [command.spawn()?, command.spawn()?, command.spawn()?] {
        let output = replica.wait_with_output()?;
        let printed = String::from_utf8(output.stdout)?;
        assert!(output.status.success(), "{printed}");
        migrations += printed.matches(MIGRATED).count();
    }

    assert_eq!(migrations, 1);
    assert_eq!(sql("SELECT count(*) FROM orders"), "1");
    // sqlx tolerates other tables, but Flyway and Prisma reject a new schema that has any.
    let tables = sql(&format!("SELECT table_name FROM information_schema.tables WHERE table_schema = {schema}"));
    let mut tables: Vec<_> = tables.lines().collect();
    tables.sort_unstable();
    assert_eq!(tables, ["_sqlx_migrations", "orders"]);
    Ok(())
}

#[test]
fn recipe_migrates_postgres_once_and_adds_no_table_to_its_schema() -> Result<(), Error> {
    if var(DATABASE).is_ok() {
        return guide::run();
    }
    let server = PostgresServer::start();
    let test = "migration::recipe_migrates_postgres_once_and_adds_no_table_to_its_schema";
    follow_recipe(test, &server.url(), "current_schema()", |sql| server.sql(sql))
}

#[test]
fn recipe_migrates_mysql_once_and_adds_no_table_to_its_schema() -> Result<(), Error> {
    if var(DATABASE).is_ok() {
        return guide::run();
    }
    let server = MariaDbServer::start();
    let test = "migration::recipe_migrates_mysql_once_and_adds_no_table_to_its_schema";
    follow_recipe(test, &server.url(), "database()", |sql| server.sql(sql))
}
