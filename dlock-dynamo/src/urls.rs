//! What the URLs of this store may contain.

use dlock_core::__private::Risk;
use dlock_core::backend::{Parameter, PathKind, Property, StoreTable};

pub(crate) static TABLE: StoreTable = StoreTable::new("dynamodb", &["dynamodb"], PathKind::Existing)
    .examples(&[("DynamoDB", "dynamodb://table")])
    .scheme_aliases(&[("dynamo", "dynamodb")])
    .properties(&[Property::BillsRequests, Property::PasswordIsKey])
    .parameters(&[
        Parameter::setting("region", "The region of the table.")
            .default("`AWS_REGION` or `AWS_DEFAULT_REGION`")
            .selects_locks(),
        Parameter::setting("endpoint", "The URL of a compatible server, such as `http://127.0.0.1:8000`.")
            .default("`AWS_ENDPOINT_URL`, the profile's, or the region's")
            .selects_locks(),
        Risk::parameter(
            "`regions` lets clients in several regions use an eventually consistent global table. With it, `dlock \
             init` changes the table's region.",
        ),
        Parameter::CREATE,
        Parameter::setting("deletion_protection", "`true` protects a table that dlock creates against deletion.")
            .default("`false`"),
        Parameter::POLL.default("`500ms`"),
        Parameter::CLOCK_MARGIN.default("`2s`, which is the minimum"),
        Parameter::PURGE_AFTER,
    ]);
