//! Are these two runs different? And by how much, if it matters?
//!
//! ```text
//!   diff        diff.rs      two reports: each figure before and after, and whether the change is one
//!   Limit       limit.rs     what a change must not exceed: `p99>+5%`
//!   Trend       trend.rs     many reports in the order of time
//!   p_value     pieces.rs    how likely chance alone did it
//! ```
//!
//! **Two questions.** Could chance alone have made the difference? That is the p-value. Would anybody care? That is a
//! threshold. Long runs find the smallest differences beyond any doubt, and short ones find large ones that are none, so a
//! change is called one only if both say so.
//!
//! **Seconds are no independent samples.** Who is busy in this second is busy in the next one, and a test that counts 600
//! seconds as 600 samples finds differences between a run and itself. So each run is cut into a few pieces that are long
//! enough to know little of each other, the figure is taken of each piece (from merged histograms: the p99 of a piece is the
//! p99 of its operations), and the pieces are compared with Welch's t-test: batch means (B. Schmeiser, Batch Size Effects in the
//! Analysis of Simulation Output, Operations Research 30, 1982: more than 30 pieces gain nothing), with few degrees of freedom
//! (R. Ibragimov and U. K. Müller, t-Statistic Based Correlation and Heterogeneity Robust Inference, JBES 28, 2010). What
//! neighbouring pieces still know of each other widens the variance as in an AR(1) process. As many figures are looked at,
//! p-values are corrected after Holm.
//!
//! **What no single pair of runs can tell** is how much two runs differ because they are two: another place in memory,
//! another neighbour on the machine (T. Kalibera and R. Jones, Rigorous Benchmarking in Reasonable Time, ISMM 2013). Who must
//! know repeats both in turns, A B A B.

pub(crate) mod diff;
pub(crate) mod limit;
mod pieces;
pub(crate) mod trend;
