//! The usual form of the header `traceparent`, which is read and written without the allocations of a propagator.
//!
//! ```text
//!   00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-00      version, trace, span, flags
//! ```

use opentelemetry::trace::{SpanContext, SpanId, TraceFlags, TraceId, TraceState};
use tidings_types::layout::headers;

pub(super) const TRACEPARENT: &str = "traceparent";
pub(super) const TRACESTATE: &str = "tracestate";

const DIGITS: &[u8; 16] = b"0123456789abcdef";
/// Two lengths, the name and the value.
const HEADER_BYTES: usize = 4 + TRACEPARENT.len() + 55;

/// `None` for an invalid value and for other versions, which are left to the propagator.
pub(super) fn parse(value: &[u8]) -> Option<SpanContext> {
    let (trace, rest) = value.strip_prefix(b"00-")?.split_first_chunk::<32>()?;
    let (span, rest) = rest.strip_prefix(b"-")?.split_first_chunk::<16>()?;
    let [flags] = from_hex::<2, 1>(rest.strip_prefix(b"-")?.try_into().ok()?)?;
    let context = SpanContext::new(
        TraceId::from_bytes(from_hex(trace)?),
        SpanId::from_bytes(from_hex(span)?),
        TraceFlags::new(flags) & TraceFlags::SAMPLED,
        true,
        TraceState::NONE,
    );
    context.is_valid().then_some(context)
}

/// Returns these encoded headers, followed by the `traceparent` of a span that is not sampled.
pub(super) fn append_unsampled(encoded: &[u8], trace: TraceId, span: SpanId) -> Vec<u8> {
    let mut value = *b"00-00000000000000000000000000000000-0000000000000000-00";
    write_hex(&trace.to_bytes(), &mut value[3..35]);
    write_hex(&span.to_bytes(), &mut value[36..52]);
    let mut extended = Vec::with_capacity(encoded.len() + HEADER_BYTES);
    extended.extend_from_slice(encoded);
    headers::put(&mut extended, TRACEPARENT, str::from_utf8(&value).expect("digits are ASCII"));
    extended
}

/// It has no branch for each digit, because a processor cannot predict the digits of a random id.
fn from_hex<const N_DIGITS: usize, const N: usize>(digits: &[u8; N_DIGITS]) -> Option<[u8; N]> {
    let is_digit = |digit: u8| (digit.wrapping_sub(b'0') < 10) | (digit.wrapping_sub(b'a') < 6);
    let value_of = |digit: u8| (digit & 0xf) + 9 * (digit >> 6);
    let mut bytes = [0; N];
    for (byte, &[high, low]) in bytes.iter_mut().zip(digits.as_chunks().0) {
        *byte = value_of(high) << 4 | value_of(low);
    }
    digits.iter().fold(true, |is_valid, &digit| is_valid & is_digit(digit)).then_some(bytes)
}

fn write_hex(bytes: &[u8], digits: &mut [u8]) {
    let digit_of = |value: u8| *DIGITS.get(usize::from(value)).expect("it has four bits");
    for (byte, pair) in bytes.iter().zip(digits.as_chunks_mut().0) {
        *pair = [digit_of(byte >> 4), digit_of(byte & 0xf)];
    }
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
