//! The parameters of database URLs, under the names of libpq, JDBC, SQLAlchemy, Prisma, Rails, Doctrine, and the
//! drivers for Go and Node.

/// These select the server or the table, so a store's own `connect` refuses them.
pub(crate) const SELECTING: &[&str] = &["dbname", "host", "options", "port", "schema", "socket"];

pub(crate) const ALIASES: &[(&str, &str)] = &[
    ("database", "dbname"),
    ("current_schema", "schema"),
    ("search_path", "schema"),
    ("schema_search_path", "schema"),
    ("unix_socket", "socket"),
    ("unix_sock", "socket"),
    ("socket_path", "socket"),
    ("pgbouncer", "pooler"),
    ("passfile", "passfile"),
    ("sslmode", "sslmode"),
    ("ssl", "ssl"),
    ("use_ssl", "ssl"),
    ("sslaccept", "sslaccept"),
    ("require_ssl", "ssl_required"),
    ("ssl_disabled", "ssl_disabled"),
    ("ssl_verify_cert", "ssl_verify_cert"),
    ("verify_server_certificate", "ssl_verify_cert"),
    ("ssl_verify_identity", "ssl_verify_identity"),
    ("ssl_check_hostname", "ssl_verify_identity"),
    ("server_ssl_cert", "ca"),
    ("channel_binding", "channel_binding"),
    ("gssencmode", "gssencmode"),
];

/// Settings of pools, time limits, encodings and caches, which concern the application's own connections. dlock always
/// demands the primary, so it also ignores `target_session_attrs`.
pub(crate) const IGNORED: &str = "\
    advisory_locks allow_cleartext_passwords allow_multi_queries allow_native_passwords allow_public_key_retrieval \
     application_name assume_min_server_version auto_reconnect autocommit autosave binary_parameters cache_prep_stmts \
     character_encoding character_set_results charset checkout_timeout client_encoding collation conn_max_age \
     connect_timeout connection_collation connection_limit connection_time_zone create_database_if_not_exist \
     default_query_exec_mode default_row_fetch_size description_cache_capacity enabled_tls_protocols encoding \
     fallback_application_name idle_timeout interpolate_params keepalives keepalives_count keepalives_idle \
     keepalives_interval loc logger_file logger_level login_timeout max_allowed_packet max_connection_lifetime \
     max_idle_connection_lifetime multi_statements multiple_statements parse_time permit_mysql_scheme \
     pool_health_check_period pool_max_conn_idle_time pool_max_conn_lifetime pool_max_conn_lifetime_jitter \
     pool_max_conns pool_min_conns pool_min_idle_conns pool_ping_timeout pool_size pool_timeout prefer_query_mode \
     prep_stmt_cache_size prep_stmt_cache_sql_limit prepare_threshold prepared_statement_cache_queries \
     prepared_statement_cache_size prepared_statement_cache_size_mi_b prepared_statements read_timeout \
     reaping_frequency reconnect rewrite_batched_inserts rewrite_batched_statements server_timezone server_version \
     socket_timeout sslcompression sslnegotiation sslsni statement_cache_capacity statement_cache_size \
     statement_timeout stringtype supa target_server_type target_session_attrs tcp_keep_alive tcp_user_timeout \
     timeout timezone tiny_int1is_bit use_legacy_datetime_code use_libpq_compat use_server_prep_stmts use_unicode \
     workaround write_timeout zero_date_time_behavior";

const NO_KEY_STORE: &str = "convert the file to PEM with `openssl pkcs12 -nodes`, and name it with ca=, cert= and key=";
const NO_CRL: &str = "dlock does not check revocation lists; remove it if you can do without";

pub(crate) const REFUSED: &[(&str, &str)] = &[
    ("service", "write the host, the database and the user of the service into the URL"),
    ("hostaddr", "write the address as the host"),
    ("socket_factory", "run the Cloud SQL Auth Proxy, and name its port or its socket"),
    ("cloud_sql_instance", "run the Cloud SQL Auth Proxy, and name its port or its socket"),
    ("sslfactory", "write sslmode=require for NonValidatingFactory, or else sslmode=verify-full"),
    ("sslpassword", "decrypt the key with `openssl pkey -in encrypted.pem -out key.pem`, and remove the parameter"),
    ("sslidentity", NO_KEY_STORE),
    ("trust_certificate_key_store_url", NO_KEY_STORE),
    ("client_certificate_key_store_url", NO_KEY_STORE),
    ("sslcrl", NO_CRL),
    ("sslcrldir", NO_CRL),
    ("ssl_min_protocol_version", "dlock uses TLS 1.3 or 1.2; remove it"),
    ("require_auth", "remove it, and write sslmode=verify-full to be sure of the server"),
];
