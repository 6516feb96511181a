//! What the container must look like, and how users create it.

use crate::config::Settings;

/// The service distributes the items across its servers by their ids.
pub(crate) const PARTITION_KEY: &str = "/id";

/// Returns the command that creates the container in an existing database.
pub fn container_command(account: &str, database: &str, container: &str) -> String {
    format!(
        "az cosmosdb sql container create --resource-group GROUP --account-name {account} --database-name {database} \
         --name {container} --partition-key-path {PARTITION_KEY} --partition-key-version 2"
    )
}

/// Returns the part of an error message that explains how to create the container.
pub(crate) fn advice(settings: &Settings) -> String {
    let command = container_command(&settings.account, &settings.database, &settings.container);
    format!("run `dlock init` with a key of the account, or: {command}")
}
