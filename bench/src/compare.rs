//! Compares benchmark reports and tests whether they differ significantly.
//!
//! - `diff`: each metric of two reports, and whether its change is significant.
//! - `limit`: regression thresholds such as `p99>+5%`.
//! - `trend`: many reports in chronological order.
//! - `batch_means`: the significance test.
//!
//! **A change must be both significant and relevant.** The p-value shows whether noise could
//! explain a difference, and a threshold shows whether it is large enough to matter. Long runs make
//! tiny differences significant, and short runs show large differences that are only noise.
//!
//! **Seconds are not independent samples.** Load is autocorrelated, so a test that treats 600
//! seconds as 600 samples finds differences between a run and itself. Each run is therefore split
//! into a few batches that are long enough to be nearly independent. The metric is computed per
//! batch from merged histograms, so the p99 of a batch is the p99 of its operations. The batches
//! are compared with Welch's t-test. This is the method of batch means (B. Schmeiser, Batch Size
//! Effects in the Analysis of Simulation Output, Operations Research 30, 1982: more than 30 batches
//! gain nothing), with few degrees of freedom (R. Ibragimov and U. K. Müller, t-Statistic Based
//! Correlation and Heterogeneity Robust Inference, JBES 28, 2010). Remaining correlation between
//! adjacent batches inflates the variance as in an AR(1) process. Because many metrics are tested,
//! p-values are adjusted with Holm's method.
//!
//! **One pair of runs cannot measure run-to-run variation**, such as a different memory layout or
//! other load on the machine (T. Kalibera and R. Jones, Rigorous Benchmarking in Reasonable Time,
//! ISMM 2013). To account for it, repeat both runs alternately: A B A B.

mod batch_means;
pub(crate) mod diff;
pub(crate) mod limit;
pub(crate) mod trend;
