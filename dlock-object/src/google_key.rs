//! Checks Google's key files before `object_store` reads them, because its errors may show the key.

use dlock_core::backend::input::{describe, read_file};
use dlock_core::{Error, Result};
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;
use serde_json::Value;
use std::path::Path;

pub(crate) fn check_file(what: &str, path: &str) -> Result<()> {
    let file = describe(what, path);
    // A pipe can be read only once, and `object_store` reports a missing file by its name.
    if path.is_empty() || (file != what && !Path::new(path).is_file()) {
        return Ok(());
    }
    let text = read_file(what, path)?;
    if std::fs::read(path).is_ok_and(|bytes| bytes != text.as_bytes()) {
        return Err(Error::invalid_config(format!(
            "{file} has a byte order mark, or is not UTF-8; save it as UTF-8 without one"
        )));
    }
    check_text(&file, &text)
}

pub(crate) fn check_text(what: &str, text: &str) -> Result<()> {
    let problem = match serde_json::from_str::<Value>(text) {
        Ok(Value::Object(fields)) => match fields.get("private_key").and_then(Value::as_str) {
            Some(key) if PrivateKeyDer::from_pem_slice(key.as_bytes()).is_err() => {
                "has a private key with damaged line breaks"
            }
            _ => return Ok(()),
        },
        _ => "is not a JSON object",
    };
    Err(Error::invalid_config(format!("{what} {problem}; use the key file as Google issued it")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damaged_key_files_are_refused_without_their_content() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let flat = r#"{ "private_key": "-----BEGIN PRIVATE KEY----- hunter22 -----END PRIVATE KEY-----" }"#;
        for (text, word) in [(flat, "line breaks"), ("\u{feff}{}", "byte order mark"), ("\"hunter22\"", "JSON")] {
            std::fs::write(file.path(), text).unwrap();
            let error = check_file("the file", file.path().to_str().unwrap()).unwrap_err().chain();
            assert!(error.contains(word) && !error.contains("hunter2") && !error.contains("104, 117"), "{error}");
        }
    }
}
