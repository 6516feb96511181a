//! Finds, parses and merges the files of a kubeconfig, by the rules of `kubectl`. No error shows a value, except the
//! names of entries.

use crate::yaml_size::{self, MAX_TEXT_MIB, MAX_VALUES};
use dlock_core::backend::input::read_file;
use dlock_core::{Error, Result};
use serde::Deserialize;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};

struct File {
    /// An absolute path.
    path: PathBuf,
    content: Value,
}

/// The fields of a cluster or a user that name files.
const PATHS: [&str; 5] = ["/certificate-authority", "/client-certificate", "/client-key", "/tokenFile", COMMAND];
const COMMAND: &str = "/exec/command";
const FLAGS: [&str; 3] = ["insecure-skip-tls-verify", "disable-compression", "provideClusterInfo"];
const LISTS: [&str; 3] = ["args", "env", "as-groups"];
const MAPS: [&str; 4] = ["exec", "auth-provider", "config", "as-user-extra"];
#[rustfmt::skip]
const TEXTS: &[&str] = &[
    "cluster", "user", "namespace",
    "server", "proxy-url", "tls-server-name", "certificate-authority", "certificate-authority-data",
    "client-certificate", "client-certificate-data", "client-key", "client-key-data", "token", "tokenFile", "username", "password",
    "as", "as-uid", "command", "interactiveMode", "name", "value", "id-token",
];

/// `None` unless the value is a string with content.
pub(crate) fn text(value: &Value) -> Option<&str> {
    value.as_str().filter(|text| !text.is_empty())
}

pub(crate) fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

/// The files in `KUBECONFIG`, or else the default file.
pub(crate) fn paths() -> Vec<PathBuf> {
    match std::env::var_os("KUBECONFIG").filter(|files| !files.is_empty()) {
        Some(files) => std::env::split_paths(&files).collect(),
        None => std::env::home_dir().map(|home| home.join(".kube").join("config")).into_iter().collect(),
    }
}

/// Returns a kubeconfig with only this context, or else the current one. The first file that defines a name wins.
pub(crate) fn read_context(paths: &[PathBuf], context: Option<&str>) -> Result<Value> {
    // A file that this user may not reach is an error, because the next file could name another cluster.
    let exists = |path: &&PathBuf| {
        path.try_exists().unwrap_or_else(|error| error.kind() == std::io::ErrorKind::PermissionDenied)
    };
    let files = paths.iter().filter(exists).map(|path| File::read(path)).collect::<Result<Vec<_>>>()?;
    if files.is_empty() {
        // The variable may hold a kubeconfig instead of its path.
        return Err(Error::invalid_config(
            "there is no kubeconfig; set KUBECONFIG to the path of an existing file, or create ~/.kube/config",
        ));
    }
    let name = context
        .filter(|name| !name.is_empty())
        .or_else(|| files.iter().find_map(|file| text(&file.content["current-context"])));
    let name = name
        .ok_or_else(|| Error::invalid_config("the kubeconfig has no current-context; add context=NAME to the URL"))?;
    let context = find(&files, "context", name)?;
    let part = |kind| text(&context[kind]).map_or(Ok(Value::Null), |name| find(&files, kind, name));
    Ok(json!({
        "contexts": [{ "name": name, "context": context }],
        "clusters": [{ "cluster": part("cluster")? }],
        "users": [{ "user": part("user")? }],
    }))
}

fn find(files: &[File], kind: &str, name: &str) -> Result<Value> {
    files.iter().find_map(|file| file.entry(kind, name).transpose()).unwrap_or_else(|| {
        // After a mistake in the indentation, the next line is a part of the name.
        let shown =
            name.split_once(char::is_whitespace).map_or_else(|| name.to_owned(), |(start, _)| format!("{start} …"));
        let paths: Vec<_> = files.iter().map(|file| file.path.to_string_lossy()).collect();
        Err(Error::invalid_config(format!(
            "there is no {kind} {shown:?} in {}; add it, or use another context",
            paths.join(" or ")
        )))
    })
}

impl File {
    fn read(path: &Path) -> Result<Self> {
        let source = read_file("the kubeconfig", path)?;
        let mut file =
            Self { path: std::path::absolute(path).unwrap_or_else(|_| path.to_owned()), content: Value::Null };
        if !yaml_size::fits(&source) {
            return Err(file.wrong(&format!(
                "has more than {MAX_VALUES} values or {MAX_TEXT_MIB} MiB of text, with its aliases written out; split \
                 it, or remove aliases"
            )));
        }
        // YAML lacks some of JSON's escapes. Only its first document counts.
        let yaml = |_| yaml_serde::Deserializer::from_str(&source).next().map_or(Ok(Value::Null), Value::deserialize);
        file.content = serde_json::from_str(&source).or_else(yaml).map_err(|error| {
            // The parser's message may quote a secret.
            let place = error.location().map(|at| format!(" at line {}, column {}", at.line(), at.column()));
            file.wrong(&format!("is not valid YAML or JSON{}; correct it", place.unwrap_or_default()))
        })?;
        apply_merges(&mut file.content);
        let content = &file.content;
        if !content.is_object() && !content.is_null() {
            return Err(file.wrong("has no clusters, contexts and users; if it is in Base64, decode it"));
        }
        if !content["current-context"].is_string() && !content["current-context"].is_null() {
            return Err(file.wrong("has a current-context that is not a text; put it in quotes"));
        }
        for section in ["clusters", "contexts", "users"] {
            let entries = content[section].as_array();
            if !content[section].is_null() && !entries.is_some_and(|entries| entries.iter().all(has_name)) {
                return Err(
                    file.wrong(&format!("has no valid list of {section}; begin each entry with `- name: \"NAME\"`"))
                );
            }
        }
        Ok(file)
    }

    fn wrong(&self, what: &str) -> Error {
        Error::invalid_config(format!("the kubeconfig {} {what}", self.path.display()))
    }

    /// The fields of a context, a cluster or a user, with absolute paths.
    fn entry(&self, kind: &str, name: &str) -> Result<Option<Value>> {
        let mut entries = list(&self.content[format!("{kind}s")]).filter(|entry| entry["name"] == name);
        let Some(mut fields) = entries.next().map(|entry| entry[kind].clone()) else { return Ok(None) };
        if entries.next().is_some() {
            return Err(self.wrong(&format!("has the {kind} {name:?} twice; remove one")));
        }
        let checked = if fields.is_object() || fields.is_null() {
            check_types(&mut fields)
        } else {
            Err(format!("write {kind} as a mapping"))
        };
        checked.map_err(|advice| self.wrong(&format!("has a wrong value in the {kind} {name:?}; {advice}")))?;
        for field in PATHS {
            // A command without a folder is looked up in the `PATH`.
            if let Some(Value::String(path)) = fields.pointer_mut(field)
                && !path.is_empty()
                && (field != COMMAND || path.contains(std::path::is_separator))
            {
                *path = self.path.with_file_name("").join(&*path).to_string_lossy().into_owned();
            }
        }
        Ok(Some(fields))
    }
}

fn has_name(entry: &Value) -> bool {
    entry.is_object() && (entry["name"].is_string() || entry["name"].is_null())
}

/// Replaces each of YAML's `<<` keys by the fields that it stands for.
fn apply_merges(value: &mut Value) {
    value.as_array_mut().into_iter().flatten().for_each(apply_merges);
    let Some(fields) = value.as_object_mut() else { return };
    fields.values_mut().for_each(apply_merges);
    let merged = fields.remove("<<").unwrap_or_default();
    for (name, value) in list(&merged).chain([&merged]).filter_map(Value::as_object).flatten() {
        fields.entry(name).or_insert_with(|| value.clone());
    }
}

/// Returns advice if a known field has the wrong type. If the client ignored `namespace: 7`, it would use other locks.
fn check_types(fields: &mut Value) -> Result<(), String> {
    for (name, value) in fields.as_object_mut().into_iter().flatten().filter(|(_, value)| !value.is_null()) {
        let name = name.as_str();
        if FLAGS.contains(&name) && !value.is_boolean() {
            // `kubectl` reads YAML 1.1, which has more words for a flag.
            *value = match text(value).unwrap_or_default().to_ascii_lowercase().as_str() {
                "y" | "yes" | "on" => true.into(),
                "n" | "no" | "off" => false.into(),
                _ => return Err(format!("write {name} as true or false, without quotes")),
            };
        } else if TEXTS.contains(&name) && !value.is_string() {
            return Err(format!("write {name} as a text in quotes"));
        } else if MAPS.contains(&name) {
            value.as_object().ok_or_else(|| format!("write {name} as a mapping"))?;
            // The names of a user's extra fields are free.
            if name != "as-user-extra" {
                check_types(value)?;
            }
        } else if LISTS.contains(&name) {
            let fits = |item: &Value| item.is_null() || if name == "env" { item.is_object() } else { item.is_string() };
            let items = value.as_array_mut().filter(|items| items.iter().all(fits));
            let items = items.ok_or_else(|| format!("write {name} as a list, with each text in quotes"))?;
            items.iter_mut().try_for_each(check_types)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const YAML: &str = "\
# A comment
current-context: dev
contexts:
- name: dev
  context: {cluster: c, user: u, namespace: \
                        jobs}
clusters:
- name: other
  cluster: &usual
    server: https://other
    insecure-skip-tls-verify: \
                        no
    certificate-authority: ca.pem
- name: c
  cluster:
    <<: *usual
    server: https://c
users:
- name: u
  user:
    token: secret
    exec: {command: aws, args: [eks], env: null}
";

    /// Saves each file in a folder of its own. The result has `/T` for their parent.
    fn read(contents: &[&[u8]]) -> Result<Value> {
        let root = tempfile::tempdir().unwrap();
        let mut paths = vec![PathBuf::new(), root.path().join("missing")];
        for (at, content) in contents.iter().enumerate() {
            let folder = root.path().join(at.to_string());
            std::fs::create_dir(&folder).unwrap();
            std::fs::write(folder.join("config"), content).unwrap();
            paths.push(folder.join("config"));
        }
        Ok(read_context(&paths, None)?.to_string().replace(root.path().to_str().unwrap(), "/T").parse().unwrap())
    }

    #[test]
    fn yaml_and_json_are_read_however_they_were_saved() {
        let expected = read(&[YAML.as_bytes()]).unwrap();
        let cluster =
            json!({ "server": "https://c", "insecure-skip-tls-verify": false, "certificate-authority": "/T/0/ca.pem" });
        assert_eq!(expected["clusters"][0]["cluster"], cluster);
        assert_eq!(expected["users"][0]["user"]["exec"]["command"], "aws");
        let json = format!("{:#}", yaml_serde::from_str::<Value>(YAML).unwrap()).replace("  ", "\t");
        for source in [YAML, &json, &format!("---\n{YAML}---\n"), &format!("current-context: old\n{YAML}")] {
            for form in dlock_fixtures::saved_forms(source) {
                assert_eq!(read(&[&form]).unwrap(), expected, "{source}");
            }
        }
    }

    #[test]
    fn first_file_with_a_name_wins_and_its_paths_start_in_its_folder() {
        let first = b"current-context: ''\nusers: [{name: u, user: {tokenFile: /token, exec: {command: bin/login}}}]";
        let merged = read(&[first, b"", b"# nothing", YAML.as_bytes(), b"current-context: late"]).unwrap();
        assert_eq!(
            merged["users"][0]["user"],
            json!({ "tokenFile": "/token", "exec": { "command": "/T/0/bin/login" } })
        );
        assert_eq!(merged["clusters"][0]["cluster"]["certificate-authority"], "/T/3/ca.pem");
    }

    #[test]
    fn aliases_that_stand_for_too_much_are_refused() {
        let aliases = format!("more: [{}]", "*large, ".repeat(20_000));
        for large in ["x".repeat(65_000), format!("[{}]", "1, ".repeat(50))] {
            let error = read(&[format!("{YAML}large: &large {large}\n{aliases}").as_bytes()]).unwrap_err();
            assert!(error.to_string().contains("remove aliases"), "{error}");
        }
        assert!(read(&[format!("{YAML}large: &large x\n{aliases}").as_bytes()]).is_ok());
    }

    #[test]
    fn mistakes_are_named_without_a_secret() {
        for (right, wrong, words) in [
            ("token: secret", "token: secret: x", "line 19"),
            ("token: secret", "token: *secret", "line 19"),
            ("token: secret", "token: !!int secret", "line 19"),
            ("token: secret", "token: [secret]", "write token as a text"),
            ("namespace: jobs", "namespace: 7", "write namespace as a text"),
            ("[eks]", "[eks, 7]", "write args as a list"),
            ("verify: no", "verify: secret", "true or false"),
            ("name: other", "name: c", "twice"),
            ("name: other", "name: 7", "list of clusters"),
            ("user: u,", "user: v\n    secret,", "no user \"v"),
            ("current-context: dev", "", "context=NAME"),
            (YAML, "secret==", "Base64"),
        ] {
            let error = read(&[YAML.replace(right, wrong).as_bytes()]).unwrap_err();
            assert!(
                error.to_string().contains(words) && !format!("{error:?}").contains("secret"),
                "{wrong}: {error:?}"
            );
        }
        let error = read_context(&std::env::split_paths(YAML).collect::<Vec<_>>(), None).unwrap_err().chain();
        assert!(error.contains("KUBECONFIG") && !error.contains("secret"), "{error}");
    }
}
