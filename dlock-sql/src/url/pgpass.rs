//! Reads libpq's password file. The driver's own reader logs the lines that it can't parse, with their passwords.

use super::environment::{Variables, in_home};
use dlock_core::backend::input::read_file;
use dlock_core::{Result, StoreUrl};
use sqlx::postgres::PgConnectOptions;
use std::path::PathBuf;

/// Returns the password from the first line that matches, and adds the file to `files`.
pub(crate) fn password(
    url: &StoreUrl,
    (host, port): (&str, u16),
    database: &str,
    variables: Variables<'_>,
    files: &mut Vec<PathBuf>,
) -> Result<Option<String>> {
    let named = url.param("passfile").map(str::to_owned);
    let Some(file) = named.clone().or_else(|| variables("PGPASSFILE")).or_else(|| in_home(variables, ".pgpass")) else {
        return Ok(None);
    };
    let text = match read_file("the passfile", &file) {
        Err(error) if named.is_some() => return Err(error),
        // The server may need no password.
        text => text.unwrap_or_default(),
    };
    let defaults = PgConnectOptions::new_without_pgpass();
    let user = url.username().unwrap_or(defaults.get_username());
    let port = port.to_string();
    let find = |host| find(&text, [host, &port, database, user]);
    files.push(file.into());
    Ok(find(host).or_else(|| find("localhost").filter(|_| host.starts_with('/'))))
}

/// Each line is `host:port:database:user:password`. A `*` matches anything, and a backslash escapes the next character.
fn find(text: &str, wanted: [&str; 4]) -> Option<String> {
    text.lines().filter(|line| !line.starts_with('#')).find_map(|line| {
        let mut fields = vec![String::new()];
        let mut characters = line.chars();
        while let Some(character) = characters.next() {
            match character {
                ':' => fields.push(String::new()),
                '\\' => fields.last_mut()?.push(characters.next().unwrap_or('\\')),
                _ => fields.last_mut()?.push(character),
            }
        }
        let matches = fields.iter().zip(wanted).all(|(field, wanted)| field == "*" || field == wanted);
        fields.into_iter().nth(4).filter(|_| matches)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_matching_line_counts() {
        let text = "#h:1:d:u:comment\nbroken\nh:2:d:u:other\r\nh:*:d:u:a\\:b\\\\\r\n*:*:*:*:last";
        assert_eq!(find(text, ["h", "1", "d", "u"]).as_deref(), Some("a:b\\"));
        assert_eq!(find(text, ["x", "1", "d", "u"]).as_deref(), Some("last"));
        assert_eq!(find("h:1:d:u", ["h", "1", "d", "u"]), None);
    }
}
