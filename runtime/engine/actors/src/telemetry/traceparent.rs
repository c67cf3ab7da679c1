//! The usual form of the header `traceparent`, which is read and written without the allocations of a propagator.
//!
//! ```text
//!   00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-00      version, trace, span, flags
//! ```

use opentelemetry::trace::{SpanContext, SpanId, TraceFlags, TraceId, TraceState};
use tidings_types::layout::headers;

pub(super) const TRACEPARENT: &str = "traceparent";
pub(super) const TRACESTATE: &str = "tracestate";

/// A one in each byte. Eight digits are converted at once, as the bytes of one number.
const ONES: u64 = 0x0101_0101_0101_0101;
/// Two lengths, the name and the value.
const HEADER_BYTES: usize = 4 + TRACEPARENT.len() + 55;

/// Parses the value of a `traceparent` header; `None` for an invalid value and for other versions and flags, which are
/// left to the propagator.
pub(super) fn parse(value: &[u8]) -> Option<SpanContext> {
    let (trace, rest) = value.strip_prefix(b"00-")?.split_first_chunk::<32>()?;
    let (span, rest) = rest.strip_prefix(b"-")?.split_first_chunk::<16>()?;
    let &[b'-', b'0', flags @ b'0'..=b'3'] = rest else { return None };
    let context = SpanContext::new(
        TraceId::from(from_hex(trace)?),
        SpanId::from(from_hex(span)? as u64),
        TraceFlags::new(flags - b'0') & TraceFlags::SAMPLED,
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

/// Reads 16 or 32 digits.
fn from_hex(digits: &[u8]) -> Option<u128> {
    digits.as_chunks::<8>().0.iter().try_fold(0_u128, |number, &digits| {
        let digits = u64::from_be_bytes(digits);
        let nibbles = ((digits & (0xf * ONES)) + 9 * ((digits >> 6) & ONES)) & (0xf * ONES);
        let bytes = (nibbles | (nibbles >> 4)) & 0x00ff_00ff_00ff_00ff;
        let halves = (bytes | (bytes >> 8)) & 0x0000_ffff_0000_ffff;
        let word = (halves | (halves >> 16)) & 0xffff_ffff;
        // Any other character comes back as a digit, and so differs.
        (digits_of(nibbles) == digits).then_some((number << 32) | u128::from(word))
    })
}

fn write_hex(id: &[u8], digits: &mut [u8]) {
    for (&word, digits) in id.as_chunks::<4>().0.iter().zip(digits.as_chunks_mut::<8>().0) {
        let word = u64::from(u32::from_be_bytes(word));
        let halves = (word | (word << 16)) & 0x0000_ffff_0000_ffff;
        let bytes = (halves | (halves << 8)) & 0x00ff_00ff_00ff_00ff;
        *digits = digits_of((bytes | (bytes << 4)) & (0xf * ONES)).to_be_bytes();
    }
}

/// Turns each byte, which is below 16, into its digit.
fn digits_of(nibbles: u64) -> u64 {
    let above_nine = ((nibbles + 6 * ONES) >> 4) & ONES;
    nibbles + u64::from(b'0') * ONES + u64::from(b'a' - b'9' - 1) * above_nine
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
