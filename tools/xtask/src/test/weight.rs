//! [`Weight`]: how much of the machine a test program takes, which decides what runs beside it.

/// More programs than this would use up the memory in which their servers keep data.
const MOST_AT_ONCE: usize = 8;
/// The share of the cores that programs may take, in percent. The rest absorbs their peaks.
const USABLE: usize = 90;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Weight {
    /// About how long the program takes at the short level. The longest programs start first.
    pub(super) seconds: usize,
    /// The CPU time of the program and its servers, in percent of one core.
    pub(super) load: usize,
}

impl Weight {
    /// The weight of a program beside which nothing may run.
    pub(super) const ALONE: Self = Self { seconds: 0, load: usize::MAX };
    /// The weight of a program that the table lacks.
    const SMALL: Self = Self { seconds: 0, load: 50 };

    /// The weight of the program with this name, such as `dlock-redis/conformance`. The longest matching name in the
    /// table counts.
    pub(super) fn of(name: &str) -> Self {
        let matching = table().filter(|(start, _)| name.starts_with(start));
        matching.max_by_key(|(start, _)| start.len()).map_or(Self::SMALL, |(_, weight)| weight)
    }

    /// Whether a program with this weight may start while the others are running.
    pub(super) fn fits_beside(self, running: &[Self], cores: usize) -> bool {
        let load = running.iter().fold(self.load, |sum, other| sum.saturating_add(other.load));
        running.is_empty() || running.len() < MOST_AT_ONCE && load <= USABLE * cores
    }
}

pub(super) fn table() -> impl Iterator<Item = (&'static str, Weight)> {
    let rows = include_str!("weights.txt").lines().filter(|line| !line.starts_with('#'));
    rows.map(|row| parse(row).unwrap_or_else(|| panic!("weights.txt needs a name and two numbers in {row:?}")))
}

fn parse(row: &str) -> Option<(&str, Weight)> {
    let mut words = row.split_whitespace();
    Some((words.next()?, Weight { seconds: words.next()?.parse().ok()?, load: words.next()?.parse().ok()? }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_share_nine_tenths_of_the_cores() {
        let weight = |load| Weight { seconds: 0, load };
        for (load, running, cores, fits) in [
            (200, &[][..], 1, true),
            (80, &[50, 50], 2, true),
            (81, &[50, 50], 2, false),
            (200, &[100], 4, true),
            (1, &[Weight::ALONE.load], 64, false),
            (1, &[1; MOST_AT_ONCE], 64, false),
        ] {
            let running: Vec<_> = running.iter().copied().map(weight).collect();
            assert_eq!(weight(load).fits_beside(&running, cores), fits, "{load} beside {running:?} on {cores} cores");
        }
    }

    #[test]
    fn each_row_counts_for_its_program_on_any_version_of_the_server() {
        for (name, weight) in table() {
            assert_eq!(Weight::of(&format!("{name}@new")), weight, "{name}");
        }
    }
}
