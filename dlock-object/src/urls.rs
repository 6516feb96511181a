//! What the URLs of this store may contain.

use dlock_core::backend::{Parameter, PathKind, Property, StoreTable};

pub(crate) static TABLE: StoreTable = StoreTable::new("object", &["s3", "gs", "az"], PathKind::Folder)
    .examples(&[
        #[cfg(feature = "s3")]
        ("S3", "s3://bucket"),
        #[cfg(feature = "gcs")]
        ("Cloud Storage", "gs://bucket"),
        #[cfg(feature = "azure")]
        ("Azure Blobs", "az://container"),
    ])
    .scheme_aliases(&[("gcs", "gs"), ("s3a", "s3")])
    .properties(&[Property::BillsRequests, Property::PasswordIsKey])
    .advice(|text| match text.split(':').next()? {
        "azure" | "azblob" | "abfs" | "abfss" | "wasb" | "wasbs" => Some("write az://container/folder?account=name"),
        "https" => Some("write s3://bucket"),
        _ => None,
    })
    .parameters(&[
        Parameter::setting("region", "S3: the region of the bucket.")
            .default("`AWS_REGION`, or else `us-east-1`")
            .selects_locks(),
        Parameter::setting("location", "Google: where `dlock init` creates the bucket, such as `europe-west3`.")
            .default("Google's"),
        Parameter::setting("account", "Azure: the storage account.").default("`AZURE_STORAGE_ACCOUNT`").selects_locks(),
        Parameter::setting("endpoint", "The URL of a compatible server.").default("the cloud's").selects_locks(),
        Parameter::setting("slow_writes", "`true` if the store accepts only one write per second for each object.")
            .default("`true` for the standard host names of Google Cloud Storage and R2"),
        Parameter::CA,
        Parameter::CREATE,
        Parameter::POLL.default("`1s`"),
        Parameter::CLOCK_MARGIN.default("`2s`, which is the minimum"),
        Parameter::PURGE_AFTER,
    ]);
