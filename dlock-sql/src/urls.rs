//! [`TABLE`]: the schemes and parameters of database URLs.

use dlock_core::__private::Risk;
use dlock_core::backend::{Parameter, PathKind, Property, StoreTable};

pub(crate) static TABLE: StoreTable =
    StoreTable::new("sql", &["postgres", "postgresql", "mysql", "mariadb"], PathKind::Existing)
        .examples(&[("PostgreSQL", "postgres://user@host/database"), ("MySQL", "mysql://user@host/database")])
        .scheme_aliases(&[("pgsql", "postgres"), ("postgis", "postgres"), ("mysql2", "mysql"), ("trilogy", "mysql")])
        .ports(&[("postgres", 5432), ("postgres", 6432), ("mysql", 3306)])
        .properties(&[Property::DriverInScheme, Property::UserIsNoSecret])
        .advice(advice)
        .parameters(PARAMETERS);

const PARAMETERS: &[Parameter] = &[
    Parameter::setting(
        "table",
        "The table of locks. The name may contain letters, digits and underscores, and may begin with a schema, as in \
         `app.locks`.",
    )
    .default("`dlock_locks`")
    .selects_locks(),
    Parameter::setting("schema", "PostgreSQL: where to look for the table. Also `currentSchema`, `search_path`.")
        .default("the user's `search_path`")
        .selects_locks(),
    Parameter::setting(
        "pool",
        "The maximum number of connections, from 2 to 1000. While it waits, a PostgreSQL client may open one more.",
    )
    .default("`5`"),
    Parameter::setting(
        "pooler",
        "`true` if the connections go through a transaction pooler, so that waiters poll. Also `pgbouncer`.",
    )
    .default("the client tests for one on PostgreSQL"),
    Parameter::setting(
        "tls",
        "`disable`, `prefer`, `require`, `verify-ca` or `verify-full`. Also `sslmode`, `ssl-mode`, `ssl`, `useSSL`, \
         `sslaccept`, with their values.",
    )
    .default("`prefer`"),
    Parameter::setting(
        "host",
        "The server, if it is not before the path. For PostgreSQL, also the folder of the socket.",
    )
    .selects_locks(),
    Parameter::setting("port", "The port, if it is not before the path.").selects_locks(),
    Parameter::setting("dbname", "The database, if it is not the path.").selects_locks(),
    Parameter::setting("socket", "The absolute path of the server's socket.").selects_locks(),
    Parameter::text("options", "PostgreSQL: settings for each session, as in `-c search_path=app`.").selects_locks(),
    Risk::parameter(
        "`failover`: PostgreSQL grants locks without a pause after it has promoted an asynchronous standby. \
         `transaction`: the locks of a test join the transaction of your pool's only connection.",
    ),
    Parameter::CA,
    Parameter::CERT,
    Parameter::KEY,
    Parameter::CREATE,
    Parameter::CLOCK_MARGIN.default("`200ms`"),
    Parameter::PURGE_AFTER,
];

fn advice(text: &str) -> Option<&'static str> {
    Some(match text.split(':').next()? {
        "ecto" => "write postgres:// or mysql://",
        "cockroachdb" | "pg" | "psql" => "write postgres://",
        _ if text.contains("@tcp(") || text.contains("@unix(") => {
            "in place of Go's notation, write mysql://user:password@host:port/database"
        }
        _ if !text.contains("://") && text.contains('=') && text.contains([' ', ';']) => {
            "write a URL such as postgres://user:password@host:5432/database"
        }
        _ => return None,
    })
}
