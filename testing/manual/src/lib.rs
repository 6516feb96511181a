//! Runs the Rust programs in `docs/` as doctests. A published crate can't, because the pages are not in its package.

#[cfg(doctest)]
#[doc = include_str!("../../../docs/BACKENDS.md")]
struct Backends;

#[cfg(doctest)]
#[doc = include_str!("../../../docs/FAQ.md")]
struct Faq;

#[cfg(doctest)]
#[doc = include_str!("../../../docs/FENCING.md")]
struct Fencing;

#[cfg(doctest)]
#[doc = include_str!("../../../docs/GETTING-STARTED.md")]
struct GettingStarted;

#[cfg(doctest)]
#[doc = include_str!("../../../docs/PATTERNS.md")]
struct Patterns;
