//! [`WriteOutcome`]: finds out which rows a statement for many rows has written. Its reply only counts them, so the
//! client reads them again.

/// What a shared statement has done with one write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteOutcome {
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

pub(crate) fn write_outcomes(rows: &[Versions], affected: u64) -> Vec<WriteOutcome> {
    let has_found_all = rows.iter().filter(|row| row.present == Some(row.next)).count() as u64 == affected;
    let outcome = |row: &Versions| {
        if row.present == Some(row.next) {
            WriteOutcome::Written
        } else if row.present == row.expected {
            WriteOutcome::Skipped
        } else if has_found_all {
            WriteOutcome::Outdated
        } else {
            WriteOutcome::Unknown
        }
    };
    rows.iter().map(outcome).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changed_row_is_a_plain_conflict_only_if_all_written_rows_are_found() {
        let rows = [2, 1, 3].map(|present| Versions { expected: Some(1), next: 2, present: Some(present) });
        assert_eq!(write_outcomes(&rows, 1), [WriteOutcome::Written, WriteOutcome::Skipped, WriteOutcome::Outdated]);
        assert_eq!(write_outcomes(&rows, 2), [WriteOutcome::Written, WriteOutcome::Skipped, WriteOutcome::Unknown]);
    }
}
