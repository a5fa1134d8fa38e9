//! Predicts the results of a run from the latencies that the nodes measured during it.

use atoll_client::View;
use atoll_ring::Quorum;
use rand::{SeedableRng as _, rngs::SmallRng};

use super::{
    BenchReport,
    fresh::{PredictedFreshness, Prediction, ProbeDelayStats, Probes},
    round,
};
use crate::{
    ClauseSetting, ModelAckLevel, ModelPlacement, ModelPrediction, ModelReader, ReadCoordinator,
    ReadStrategy, default_hedge_delay, hops::HopSamples, predict,
};

/// The number of simulated write-read pairs. The error of a predicted fraction is then about 0.1
/// percentage points or less in 19 of 20 cases.
const TRIALS: u64 = 200_000;

impl Prediction {
    /// Predicts freshness at the probe delays, if there were probes. Returns `None` if the nodes
    /// reported no latencies.
    pub(crate) fn new(
        hop_samples: &HopSamples,
        view: &View,
        placement: ModelPlacement,
        (read, write): (Quorum, Quorum),
        report: &BenchReport,
    ) -> Option<Prediction> {
        let (run, probes) = (&report.configuration, report.probes.as_ref());
        let ack_level = if run.dw == 0 { ModelAckLevel::Written } else { ModelAckLevel::Durable };
        let reader = match run.through {
            ReadCoordinator::Owners => ModelReader::Owner,
            ReadCoordinator::Any => ModelReader::AnyNode,
        };
        let model = hop_samples.latency_model(view, placement, ack_level, reader).ok()?;
        let mut rng = SmallRng::seed_from_u64(run.seed);
        let strategy = ReadStrategy::Hedged(default_hedge_delay(&model, &mut rng));
        let setting = ClauseSetting::new(&model, &read, &write, run.max_staleness_ms, strategy);
        let predicted = predict(&model, &[setting], TRIALS, &mut rng).pop()?;
        let source = format!("measured by {} nodes", hop_samples.nodes());
        Some(Prediction::from_model(&predicted, source, probes))
    }

    fn from_model(
        predicted: &ModelPrediction,
        source: String,
        probes: Option<&Probes>,
    ) -> Prediction {
        let at = |t_us: u64, sent_us: u64| {
            let fresh = predicted.fresh.share_up_to(sent_us as f64 / 1e3);
            PredictedFreshness { t_us, fresh: round(fresh, 6) }
        };
        // If no probe was sent, use the scheduled delay.
        let sent = |probed: &ProbeDelayStats| {
            at(probed.t_us, if probed.reads == 0 { probed.t_us } else { probed.sent_us })
        };
        let probed = probes.map_or(&[][..], |probes| &probes.after);
        let after: Vec<PredictedFreshness> = match probed {
            [] => grid().map(|t_us| at(t_us, t_us)).collect(),
            probed => probed.iter().map(sent).collect(),
        };
        let errors = probed
            .iter()
            .zip(&after)
            .filter_map(|(probed, expected)| Some((probed.share()? - expected.fresh) * 100.0));
        let (count, squares) =
            errors.fold((0.0, 0.0), |(count, sum), error| (count + 1.0, sum + error * error));
        Prediction {
            source,
            read_p99_ms: round(predicted.read.quantile(0.99), 3),
            write_p99_ms: round(predicted.write.quantile(0.99), 3),
            after,
            rms_error_points: (count > 0.0).then(|| round(f64::sqrt(squares / count), 3)),
        }
    }
}

/// Returns delays from 0 to one second, three per decade.
fn grid() -> impl Iterator<Item = u64> {
    let decades = [100, 1000, 10_000, 100_000];
    let steps = decades.into_iter().flat_map(|decade| [1, 2, 5].map(|step| step * decade));
    [0].into_iter().chain(steps).chain([1_000_000])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ProbeDelayStats;

    /// The model predicts that half of the reads are fresh immediately and all after 10 ms. It is
    /// compared at the actual send times, and only for delays that have reads.
    #[test]
    fn prediction_error_is_computed_at_the_actual_probe_delays() {
        let mut predicted = ModelPrediction::default();
        for index in 0..1000 {
            predicted.fresh.add(if index < 500 { 0.0 } else { 10.0 });
            predicted.read.add(1.0);
            predicted.write.add(2.0);
        }
        let after = vec![
            ProbeDelayStats::new(0, 3, 100, 54),          // 4 points more
            ProbeDelayStats::new(10_000, 11_000, 50, 50), // as predicted at the actual delay
            ProbeDelayStats::new(20_000, 0, 0, 0),
        ];
        let probes = Probes { after, ..Probes::default() };
        let prediction = Prediction::from_model(&predicted, String::new(), Some(&probes));
        let shares: Vec<(u64, f64)> =
            prediction.after.iter().map(|it| (it.t_us, it.fresh)).collect();
        assert_eq!(shares, [(0, 0.5), (10_000, 1.0), (20_000, 1.0)]);
        assert_eq!(prediction.rms_error_points, Some(2.828)); // the root of (16 + 0) / 2
        let alone = Prediction::from_model(&predicted, String::new(), None);
        assert_eq!((alone.rms_error_points, alone.after.len()), (None, 14));
    }
}
