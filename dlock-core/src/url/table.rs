//! [`StoreTable`]: what a store says about its URLs.

/// Describes a store's URLs. Messages, hints and `dlock --help` come from this table: see
/// [`Driver::from_table`](crate::backend::Driver::from_table).
#[derive(Debug)]
#[non_exhaustive]
pub struct StoreTable {
    /// The name of the backend.
    pub name: &'static str,
    /// The schemes, in lower case.
    pub schemes: &'static [&'static str],
    /// Pairs of another client's scheme and the store's own.
    pub scheme_aliases: &'static [(&'static str, &'static str)],
    /// Pairs of a product's name and a typical URL.
    pub examples: &'static [(&'static str, &'static str)],
    /// The parameters in addition to [`Config::PARAMETERS`](crate::Config::PARAMETERS).
    pub parameters: &'static [Parameter],
    pub(crate) path: PathKind,
    pub(crate) ports: &'static [(&'static str, u16)],
    pub(crate) properties: &'static [Property],
    pub(crate) advice: fn(&str) -> Option<&'static str>,
    pub(crate) move_permissions: Option<[&'static str; 2]>,
}

/// What the path of a URL names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum PathKind {
    /// A file or a folder on the client's machine.
    File,
    /// A name that the user is free to choose, so that a typo in it selects other locks.
    Folder,
    /// Something that must exist, such as a database.
    Existing,
    /// Like `Existing`, but a small number under the schemes that have [ports](StoreTable::ports). Messages hide a
    /// longer path there.
    Number,
}

/// A fact about a store that changes how dlock treats its URLs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Property {
    /// Each request costs money.
    BillsRequests,
    /// A user without a password is never a token, so `{:#}` shows it. Use that form only for a URL with which a client
    /// has connected.
    UserIsNoSecret,
    /// A URL's password is an access key, which the driver uses without [`with_login`](crate::backend::Driver::with_login).
    PasswordIsKey,
    /// The scheme may end with another language's driver, as in `scheme+driver://`. dlock ignores that part.
    DriverInScheme,
    /// A URL may list several hosts. dlock rejects a path after each of them.
    HostList,
    /// `//a` and `/a` are different paths. dlock rejects the first.
    KeepsDoubledSlash,
}

impl StoreTable {
    /// A table without parameters.
    pub const fn new(name: &'static str, schemes: &'static [&'static str], path: PathKind) -> Self {
        let advice: fn(&str) -> Option<&'static str> = |_| None;
        Self {
            name,
            schemes,
            scheme_aliases: &[],
            examples: &[],
            parameters: &[],
            path,
            ports: &[],
            properties: &[],
            advice,
            move_permissions: None,
        }
    }

    /// Sets the lines for `dlock --help`.
    pub const fn examples(self, examples: &'static [(&'static str, &'static str)]) -> Self {
        Self { examples, ..self }
    }

    /// Accepts other clients' schemes, also with a variant such as `+cluster`.
    pub const fn scheme_aliases(self, scheme_aliases: &'static [(&'static str, &'static str)]) -> Self {
        Self { scheme_aliases, ..self }
    }

    /// Sets the parameters. A registry rejects all others.
    pub const fn parameters(self, parameters: &'static [Parameter]) -> Self {
        Self { parameters, ..self }
    }

    /// Sets the usual ports. The error for a bare `host:port` suggests the scheme beside the port.
    pub const fn ports(self, ports: &'static [(&'static str, u16)]) -> Self {
        Self { ports, ..self }
    }

    /// Declares facts about the store.
    pub const fn properties(self, properties: &'static [Property]) -> Self {
        Self { properties, ..self }
    }

    /// Recognises other clients' notations. `advice` gets a text in lower case that no driver accepts, and says what to
    /// write instead.
    pub const fn advice(self, advice: fn(&str) -> Option<&'static str>) -> Self {
        Self { advice, ..self }
    }

    /// Says how to let a user `read` and `write` the keys under `dlock-move/`, if the store spells them in its own way.
    /// An error ends with one of these texts if the store refuses such a key.
    pub const fn move_permissions(self, read: &'static str, write: &'static str) -> Self {
        Self { move_permissions: Some([read, write]), ..self }
    }

    /// The store's own name for a scheme.
    pub(crate) fn canonical(&self, scheme: &str) -> String {
        let (base, variant) = scheme.split_once('+').unwrap_or((scheme, ""));
        let base = self.scheme_aliases.iter().find(|(alias, _)| *alias == base).map_or(base, |(_, own)| own);
        // A variant such as `+ssl` must not be dropped in silence.
        let has_meaning = ["ssl", "tls", "srv", "unix"].iter().any(|word| variant.contains(word));
        let is_driver = self.properties.contains(&Property::DriverInScheme) && !has_meaning;
        if variant.is_empty() || is_driver { base.to_owned() } else { format!("{base}+{variant}") }
    }
}

/// One parameter of a [`StoreTable`].
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Parameter {
    /// The name in the URL.
    pub name: &'static str,
    /// The meaning, as Markdown.
    pub help: &'static str,
    /// What applies without the parameter, as Markdown. May be empty.
    pub default: &'static str,
    /// Whether clients with different values get different locks.
    pub selects_locks: bool,
    pub(crate) value: Value,
}

/// What a parameter holds. Each kind has a constructor of [`Parameter`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Value {
    Setting,
    Text,
    File,
    Secret,
}

impl Parameter {
    /// The CA certificates of `TlsOptions::from_url`.
    pub const CA: Self = Self::file("ca", "A PEM file with the authorities to trust.");
    /// The certificate of `TlsOptions::from_url`.
    pub const CERT: Self = Self::file("cert", "A PEM file with the client's certificate.");
    /// The key of `TlsOptions::from_url`.
    pub const KEY: Self = Self::file("key", "A PEM file with the client's unencrypted key.");
    /// The server's name of `TlsOptions::from_url`.
    pub const DOMAIN: Self = Self::setting("domain", "The name in the server's certificate, if it is not the host's.");
    /// For a store that needs to be set up.
    pub const CREATE: Self = Self::setting("create", "`true` creates what is missing, as `dlock init` does.");
    /// For a store with several clocks.
    pub const CLOCK_MARGIN: Self = Self::setting("clock_margin", "How much the servers' clocks may differ.");
    /// For a store without notifications.
    pub const POLL: Self = Self::setting("poll", "The usual interval at which waiters poll.");
    /// For a store that keeps the records of unused locks.
    pub const PURGE_AFTER: Self = Self::setting("purge_after", "How long the record of an unused lock stays.");

    /// A name, a number or a switch. Messages show the value.
    pub const fn setting(name: &'static str, help: &'static str) -> Self {
        Self { name, help, default: "", selects_locks: false, value: Value::Setting }
    }

    /// A harmless text that may contain characters such as `@` and `=`.
    pub const fn text(name: &'static str, help: &'static str) -> Self {
        Self { value: Value::Text, ..Self::setting(name, help) }
    }

    /// The path of a file to read. Messages hide a value that looks like the file's content.
    pub const fn file(name: &'static str, help: &'static str) -> Self {
        Self { value: Value::File, ..Self::setting(name, help) }
    }

    /// A password or a token. Messages never show the value.
    pub const fn secret(name: &'static str, help: &'static str) -> Self {
        Self { value: Value::Secret, ..Self::setting(name, help) }
    }

    /// Says what applies without the parameter.
    pub const fn default(self, default: &'static str) -> Self {
        Self { default, ..self }
    }

    /// Declares that clients with different values get different locks.
    pub const fn selects_locks(self) -> Self {
        Self { selects_locks: true, ..self }
    }
}
