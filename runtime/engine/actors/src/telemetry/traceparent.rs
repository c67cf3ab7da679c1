//! The usual form of the header `traceparent`, which is read and written without the allocations of a propagator.
//!
//! ```text
//!   00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-00      version, trace, span, flags
//! ```

use opentelemetry::trace::{SpanContext, SpanId, TraceFlags, TraceId, TraceState};
use tidings_types::layout::headers;

pub(super) const TRACEPARENT: &str = "traceparent";
pub(super) const TRACESTATE: &str = "tracestate";

/// Two lengths, the name and the value.
const HEADER_BYTES: usize = 4 + TRACEPARENT.len() + 55;

/// Parses the value of a `traceparent` header; `None` for an invalid value and for other versions and flags, which are
/// left to the propagator.
pub(super) fn parse(value: &[u8]) -> Option<SpanContext> {
    let (trace, rest) = value.strip_prefix(b"00-")?.split_first_chunk::<32>()?;
    let (span, rest) = rest.strip_prefix(b"-")?.split_first_chunk::<16>()?;
    let &[b'-', b'0', flags @ b'0'..=b'3'] = rest else { return None };
    let context = SpanContext::new(
        TraceId::from_bytes(const_hex::decode_to_array(trace).ok()?),
        SpanId::from_bytes(const_hex::decode_to_array(span).ok()?),
        TraceFlags::new(flags - b'0') & TraceFlags::SAMPLED,
        true,
        TraceState::NONE,
    );
    // The standard allows only lowercase digits.
    let has_uppercase = value.iter().any(u8::is_ascii_uppercase);
    (context.is_valid() && !has_uppercase).then_some(context)
}

/// Returns these encoded headers, followed by the `traceparent` of a span that is not sampled.
pub(super) fn append_unsampled(encoded: &[u8], trace: TraceId, span: SpanId) -> Vec<u8> {
    let mut value = *b"00-00000000000000000000000000000000-0000000000000000-00";
    const_hex::encode_to_slice(trace.to_bytes(), &mut value[3..35]).expect("32 digits fit");
    const_hex::encode_to_slice(span.to_bytes(), &mut value[36..52]).expect("16 digits fit");
    let mut extended = Vec::with_capacity(encoded.len() + HEADER_BYTES);
    extended.extend_from_slice(encoded);
    headers::put(&mut extended, TRACEPARENT, str::from_utf8(&value).expect("digits are ASCII"));
    extended
}

#[cfg(test)]
mod tests {
    use super::*;

    const VALUE: &str = "00-0123456789abcdeffedcba9876543210-00f067aa0ba902b7-00";

    #[test]
    fn a_context_is_written_as_it_was_read() {
        let context = parse(VALUE.as_bytes()).unwrap();
        assert_eq!(format!("00-{}-{}-00", context.trace_id(), context.span_id()), VALUE);
        let encoded = append_unsampled(b"\x01\0\x01\0ab", context.trace_id(), context.span_id());
        assert_eq!(headers::parse(&encoded), Ok(vec![("a", "b"), (TRACEPARENT, VALUE)]));
    }

    #[test]
    fn only_the_lowest_flag_means_sampled() {
        let with = |flags| parse(format!("{}{flags}", &VALUE[..53]).as_bytes()).unwrap();
        let found = ["00", "01", "02", "03"].map(|flags| with(flags).is_sampled());
        assert_eq!(found, [false, true, false, true]);
    }

    #[test]
    fn other_forms_are_not_parsed() {
        for idx in 0..VALUE.len() {
            assert_eq!(parse(&VALUE.as_bytes()[..idx]), None);
            for wrong in *b"/:`gA\xff" {
                let mut value = VALUE.as_bytes().to_vec();
                value[idx] = wrong;
                assert_eq!(parse(&value), None, "{wrong} at {idx}");
            }
        }
        assert_eq!(parse(format!("{VALUE}-").as_bytes()), None);
        assert_eq!(parse(VALUE.replace("f067aa0ba902b7", "00000000000000").as_bytes()), None);
    }
}
