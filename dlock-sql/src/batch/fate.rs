//! [`Fate`]: finds out which rows a statement for many rows has written. Its reply only counts them, so the client reads them again.

/// What a shared statement has done with one write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fate {
    Written,
    Outdated,
    /// The statement has skipped a locked row, or has failed because of another row.
    Skipped,
    /// Another client has written the row, perhaps after this statement (rule E10).
    Unknown,
}

/// The versions of one row. `None` stands for a missing row.
pub(crate) struct Versions {
    pub(crate) expected: Option<i64>,
    pub(crate) next: i64,
    pub(crate) present: Option<i64>,
}

pub(crate) fn fates(rows: &[Versions], affected: u64) -> Vec<Fate> {
    let has_found_all = rows.iter().filter(|row| row.present == Some(row.next)).count() as u64 == affected;
    let fate = |row: &Versions| {
        if row.present == Some(row.next) {
            Fate::Written
        } else if row.present == row.expected {
            Fate::Skipped
        } else if has_found_all {
            Fate::Outdated
        } else {
            Fate::Unknown
        }
    };
    rows.iter().map(fate).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changed_row_is_a_plain_conflict_only_if_all_written_rows_are_found() {
        let rows = [2, 1, 3].map(|present| Versions { expected: Some(1), next: 2, present: Some(present) });
        assert_eq!(fates(&rows, 1), [Fate::Written, Fate::Skipped, Fate::Outdated]);
        assert_eq!(fates(&rows, 2), [Fate::Written, Fate::Skipped, Fate::Unknown]);
    }
}
