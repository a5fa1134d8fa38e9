//! Integration tests. Those that generate load run it against the nodes in [`standin`].

mod compare;
mod crossing;
mod example;
mod page;
mod parse;
mod probes;
mod published;
mod recorded;
mod refused;
mod report;
mod run;
mod standin;
mod strong;
mod sweep;
