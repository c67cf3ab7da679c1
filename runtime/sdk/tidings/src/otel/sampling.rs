//! Asks a standard sampler before a span is built, so that an unsampled event needs no span.
//!
//! The samplers that `OTEL_TRACES_SAMPLER` can name look only at the trace id and at the flags of the parent.

use std::cell::Cell;

use opentelemetry::Context;
use opentelemetry::trace::{
    SpanContext, SpanId, SpanKind, TraceContextExt, TraceFlags, TraceId, TraceState,
};
use opentelemetry_sdk::trace::{IdGenerator, RandomIdGenerator, SamplingDecision, ShouldSample};
use tidings_actors::telemetry::spans::EarlySampler;

thread_local! {
    /// The trace that the sampler has chosen, and whose first span the tracer is about to start.
    static CHOSEN: Cell<Option<TraceId>> = const { Cell::new(None) };
}

/// Random ids. The tracer asks the sampler again, so it must use the chosen id: with another id, it would keep
/// only 1 % of 1 %.
#[derive(Debug)]
pub(super) struct ChosenIds;

impl IdGenerator for ChosenIds {
    fn new_trace_id(&self) -> TraceId {
        CHOSEN.take().unwrap_or_else(|| RandomIdGenerator::default().new_trace_id())
    }

    fn new_span_id(&self) -> SpanId {
        RandomIdGenerator::default().new_span_id()
    }
}

/// The sampler of a tracer that has [`ChosenIds`].
pub(super) struct StandardSampler {
    sampler: Box<dyn ShouldSample>,
    /// Stands for every parent that is not sampled.
    unsampled_parent: Context,
}

impl StandardSampler {
    pub(super) fn new(sampler: Box<dyn ShouldSample>) -> Self {
        let trace = TraceId::from(1);
        let span = SpanId::from(1);
        let parent = SpanContext::new(trace, span, TraceFlags::NOT_SAMPLED, true, TraceState::NONE);
        Self { sampler, unsampled_parent: Context::new().with_remote_span_context(parent) }
    }

    fn drops(&self, parent: Option<&Context>, trace: TraceId) -> bool {
        let result = self.sampler.should_sample(parent, trace, "", &SpanKind::Internal, &[], &[]);
        result.decision == SamplingDecision::Drop
    }
}

impl EarlySampler for StandardSampler {
    fn drops_child_of_unsampled(&self, trace: TraceId) -> bool {
        self.drops(Some(&self.unsampled_parent), trace)
    }

    fn begin_unsampled_trace(&self) -> Option<(TraceId, SpanId)> {
        let trace = ChosenIds.new_trace_id();
        if self.drops(None, trace) {
            // The span repeats a half of the trace id, so that the header is compressed faster and better.
            return Some((trace, SpanId::from(u128::from_be_bytes(trace.to_bytes()) as u64)));
        }
        CHOSEN.set(Some(trace));
        None
    }
}

#[cfg(test)]
mod tests {
    use opentelemetry::trace::{Span, Tracer, TracerProvider};
    use opentelemetry_sdk::trace::{Sampler, SdkTracerProvider};

    use super::*;

    /// The range of the count is ten standard deviations to each side.
    #[test]
    fn the_tracer_samples_each_chosen_trace() {
        let sampler = Sampler::ParentBased(Box::new(Sampler::TraceIdRatioBased(0.1)));
        let early = StandardSampler::new(Box::new(sampler.clone()));
        let provider = SdkTracerProvider::builder().with_sampler(sampler);
        let tracer = provider.with_id_generator(ChosenIds).build().tracer("test");
        let mut n_sampled = 0;
        for _ in 0..10_000 {
            if early.begin_unsampled_trace().is_none() {
                assert!(tracer.start("root").span_context().is_sampled());
                n_sampled += 1;
            }
        }
        assert!((700..1_300).contains(&n_sampled), "{n_sampled}");
    }

    #[test]
    fn a_sampler_that_ignores_parents_can_overrule_them() {
        let drops = |sampler: Sampler| {
            let early = StandardSampler::new(Box::new(sampler));
            [1, u128::MAX].map(|trace| early.drops_child_of_unsampled(trace.into()))
        };
        assert_eq!(drops(Sampler::ParentBased(Box::new(Sampler::AlwaysOn))), [true, true]);
        assert_eq!(drops(Sampler::AlwaysOn), [false, false]);
        assert_eq!(drops(Sampler::TraceIdRatioBased(0.5)), [false, true]);
    }
}
