//! [`Pace`]: the fixed rule that says which test programs may run at the same time.

/// More programs than this would use up the memory in which their servers keep data.
const MOST_AT_ONCE: usize = 8;

/// The test programs that run the conformance suite.
const SUITES: [&str; 6] = ["memory", "two_stores", "conformance", "postgres", "mariadb", "pgbouncer"];

/// The beginnings of the names of the programs that can keep every core busy.
const ALONE: &[&str] = &[
    // These compute or compile.
    "dlock-bench/measure",
    "dlock-core/record_properties",
    "dlock-core/unit",
    "dlock-manual/pasted_commands",
    "dlock-model-check/",
    // These start crowds of tasks, processes or servers.
    "dlock-chaos/redis_failover",
    "dlock-chaos/short",
    "dlock-cli/fleet",
    "dlock-cli/sick_nodes",
    "dlock-cli/terminal",
    "dlock-cloud-tests/",
    "dlock-conformance/broken_backends",
    "dlock-core/crowds",
    "dlock-etcd/bursts",
    "dlocks/pieces",
];

/// How a program shares the machine with the others. Programs start in the order of these variants, because the suites take longest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Pace {
    /// The program runs many cases at once on one server. At most one suite runs for every two cores.
    Suite,
    /// The program counts as one core.
    Normal,
    /// Nothing runs beside the program.
    Alone,
}

impl Pace {
    /// The pace of the test program with this name, such as `dlock-redis/conformance`.
    pub(super) fn of(name: &str) -> Self {
        if ALONE.iter().any(|start| name.starts_with(start)) {
            Self::Alone
        } else if name.rsplit('/').next().is_some_and(|program| SUITES.contains(&program)) {
            Self::Suite
        } else {
            Self::Normal
        }
    }

    /// Whether a program with this pace may start while the others are running.
    pub(super) fn fits_beside(self, running: &[Self], cores: usize) -> bool {
        let most = cores.min(MOST_AT_ONCE);
        let has_room = running.len() < most && !running.contains(&Self::Alone);
        let suites = running.iter().filter(|pace| **pace == Self::Suite).count();
        running.is_empty()
            || match self {
                Self::Suite => has_room && suites < most / 2,
                Self::Normal => has_room,
                Self::Alone => false,
            }
    }
}

#[cfg(test)]
mod tests {
    use super::Pace::{Alone, Normal, Suite};

    #[test]
    fn each_program_has_a_core_and_suites_get_half_of_the_cores() {
        for (running, cores, fitting) in [
            (&[][..], 1, &[Suite, Normal, Alone][..]),
            (&[Normal], 1, &[]),
            (&[Normal], 2, &[Suite, Normal]),
            (&[Suite], 2, &[Normal]),
            (&[Suite, Normal], 2, &[]),
            (&[Suite, Normal], 4, &[Suite, Normal]),
            (&[Suite, Suite], 4, &[Normal]),
            (&[Alone], 64, &[]),
            (&[Normal; 8], 64, &[]),
        ] {
            let fits: Vec<_> =
                [Suite, Normal, Alone].into_iter().filter(|pace| pace.fits_beside(running, cores)).collect();
            assert_eq!(fits, fitting, "{running:?} on {cores} cores");
        }
    }
}
