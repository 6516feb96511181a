//! [`Unreleased`]: the names that the changelog's next release mentions.

use pulldown_cmark::{Event, Parser};

/// The code spans in the section "Unreleased".
pub(super) struct Unreleased(Vec<String>);

impl Unreleased {
    pub(super) fn of(changelog: &str) -> Self {
        let section = changelog.split("\n## ").find(|section| section.starts_with("Unreleased")).unwrap_or_default();
        let code = |event| if let Event::Code(code) = event { Some(code.into_string()) } else { None };
        Self(Parser::new(section).filter_map(code).collect())
    }

    /// Whether a code span has this name, not counting a longer name or a member of the named type.
    pub(super) fn names(&self, name: &str) -> bool {
        let continues = |c: char| c.is_alphanumeric() || "_-".contains(c);
        self.0.iter().any(|code| {
            code.match_indices(name).any(|(start, _)| {
                let after = &code[start + name.len()..];
                !code[..start].ends_with(continues) && !after.starts_with(continues) && !after.starts_with([':', '.'])
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::Unreleased;

    #[test]
    fn only_a_whole_name_in_code_under_unreleased_counts() {
        let changelog = "# Changelog `Intro`\n\n## Unreleased\n\n- Pass a Ticket to `dlocks::Lock::ttl(time)`, and not \
                         to `HandOver`.\n\n### Python\n\n`Job.run_once`\n\n## Earlier steps\n\n`Election`\n";
        let unreleased = Unreleased::of(changelog);
        for name in ["Lock::ttl", "HandOver", "Job.run_once"] {
            assert!(unreleased.names(name), "{name}");
        }
        for name in ["Intro", "Ticket", "Lock", "Lock::label", "Over", "Job", "Job.run", "Election"] {
            assert!(!unreleased.names(name), "{name}");
        }
    }
}
