//! Reads the rows of results that the comparison writes as JSON.

use dlock_bench::time_text;
use serde_json::Value;

/// The dollars for a million units of DynamoDB, as in docs/reference/costs.md.
const WRITE_PRICE: f64 = 0.625;
const READ_PRICE: f64 = 0.125;

pub(super) fn number(row: &Value, field: &str) -> f64 {
    row[field].as_f64().unwrap_or_default()
}

pub(super) fn text(row: &Value, field: &str) -> String {
    match &row[field] {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

pub(super) fn time(row: &Value, field: &str) -> String {
    row[field].as_u64().map(time_text).unwrap_or_default()
}

pub(super) fn in_round_trips(row: &Value, field: &str) -> String {
    row[field].as_f64().map(|time| format!("{:.1}", time / number(row, "round_trip"))).unwrap_or_default()
}

pub(super) fn dollars_a_day(row: &Value) -> f64 {
    let units = &row["per_second"];
    (number(units, "write_units") * WRITE_PRICE + number(units, "read_units") * READ_PRICE) * 86_400.0 / 1e6
}

/// Returns each load of an overload with its completed rate. Both are multiples of the capacity.
pub(super) fn steps(row: &Value) -> Vec<(f64, f64)> {
    let steps = row["steps"].as_array().into_iter().flatten();
    steps.map(|step| (number(step, "factor"), number(step, "rate") / number(row, "capacity"))).collect()
}

/// The results of dlock under one load, and those of another lock if one was measured.
pub(super) struct Pair<'a> {
    pub(super) dlock: &'a Value,
    pub(super) other: Option<&'a Value>,
}

impl<'a> Pair<'a> {
    /// Returns the pairs, grouped by the other lock.
    pub(super) fn all(rows: &'a [Value]) -> Vec<Self> {
        let (own, others): (Vec<_>, Vec<_>) = rows.iter().partition(|row| row["lock"] == "dlock");
        let mut pairs = Vec::new();
        for dlock in own {
            let mut beside = others.clone();
            beside.retain(|row| row["store"] == dlock["store"] && row["load"] == dlock["load"]);
            if beside.is_empty() {
                pairs.push(Self { dlock, other: None });
            }
            pairs.extend(beside.into_iter().map(|other| Self { dlock, other: Some(other) }));
        }
        let titles: Vec<_> = pairs.iter().map(Self::title).collect();
        pairs.sort_by_cached_key(|pair| titles.iter().position(|title| *title == pair.title()));
        pairs
    }

    pub(super) fn title(&self) -> String {
        match self.other {
            Some(other) => format!("{} / {}", text(other, "store"), text(other, "lock")),
            None => text(self.dlock, "store"),
        }
    }

    pub(super) fn is_standby(&self) -> bool {
        self.dlock["is_standby"] == true
    }

    /// Above 1, dlock is faster, or its standbys are cheaper.
    pub(super) fn ratio(&self) -> Option<f64> {
        let other = self.other?;
        if self.is_standby() {
            Some(dollars_a_day(other) / dollars_a_day(self.dlock))
        } else {
            Some(number(self.dlock, "rate") / number(other, "rate"))
        }
    }

    pub(super) fn ratio_text(&self) -> String {
        self.ratio().map(|ratio| format!("**{ratio:.2}**")).unwrap_or_default()
    }

    /// Formats a figure of dlock, and that of the other lock.
    pub(super) fn both(&self, figure: impl Fn(&Value) -> String) -> String {
        let own = figure(self.dlock);
        match self.other.map(figure) {
            Some(other) if !other.is_empty() => format!("{own} / {other}"),
            Some(_) if !own.is_empty() => format!("{own} / –"),
            _ => own,
        }
    }
}
