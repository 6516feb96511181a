//! Tests the tools of the suite itself: its proxy, its relay, its reports and its table of cases.

mod gaps;
mod live;
mod proxy;
mod relay;
mod short_ttls;
mod table;
