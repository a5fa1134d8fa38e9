//! Checks reads for staleness by causality: a context either covers a dot or does not. This module
//! performs no I/O and compares no clocks across machines.

pub(crate) mod history;
pub(crate) mod missed;
pub(crate) mod visibility;
