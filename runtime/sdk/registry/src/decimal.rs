//! Writes decimals as strings of digits, which every language reads without rounding.

use num_bigint::BigInt;

use crate::fault::Fault;
use crate::writer::Writer;

/// The size of the largest unscaled value, which has about 1,230 digits. The time to print one grows with the square
/// of its size. A column of PostgreSQL can be declared with 1,000 digits.
const UNSCALED_BYTES_MAX: usize = 512;
/// The largest scale of PostgreSQL.
const SCALE_MAX: u64 = 16_383;

/// Writes `unscaled` × 10^-`scale`, where `unscaled` is a big-endian integer in two's complement.
pub(crate) fn write(unscaled: &[u8], scale: i64, writer: &mut Writer) -> Result<(), Fault> {
    let n_bytes = unscaled.len();
    if n_bytes > UNSCALED_BYTES_MAX {
        let limit = UNSCALED_BYTES_MAX;
        return Err(Fault::new(format!("a decimal of {n_bytes} bytes exceeds {limit} bytes")));
    }
    let integer = if n_bytes <= size_of::<i128>() {
        let is_negative = unscaled.first().is_some_and(|&byte| byte >= 0x80);
        let sign = -i128::from(is_negative);
        unscaled.iter().fold(sign, |high, &byte| high << 8 | i128::from(byte)).to_string()
    } else {
        BigInt::from_signed_bytes_be(unscaled).to_string()
    };
    write_digits(&integer, scale, writer)
}

/// Writes the decimal that a JSON number such as `1.20E-7` stands for.
pub(crate) fn write_number(number: &str, writer: &mut Writer) -> Result<(), Fault> {
    let (mantissa, exponent) = number.split_once(['e', 'E']).unwrap_or((number, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let exponent: i32 = exponent.parse().map_err(|_| scale_too_large())?;
    let scale = fraction.len() as i64 - i64::from(exponent);
    write_digits(&format!("{whole}{fraction}"), scale, writer)
}

/// `integer` has decimal digits after an optional minus sign.
fn write_digits(integer: &str, scale: i64, writer: &mut Writer) -> Result<(), Fault> {
    if scale.unsigned_abs() > SCALE_MAX {
        return Err(scale_too_large());
    }
    let n_places = scale.unsigned_abs() as usize;
    let digits = integer.trim_start_matches(['-', '0']);
    writer.quoted(|writer| {
        if integer.starts_with('-') && !digits.is_empty() {
            writer.raw("-");
        }
        if scale > 0 {
            let (whole, fraction) = digits.split_at(digits.len().saturating_sub(n_places));
            writer.raw(if whole.is_empty() { "0" } else { whole });
            writer.raw(".");
            writer.zeros(n_places - fraction.len());
            writer.raw(fraction);
        } else if digits.is_empty() {
            writer.raw("0");
        } else {
            writer.raw(digits);
            writer.zeros(n_places);
        }
    });
    Ok(())
}

fn scale_too_large() -> Fault {
    Fault::new(format!("the scale of a decimal exceeds {SCALE_MAX}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(write: impl FnOnce(&mut Writer) -> Result<(), Fault>) -> Result<String, String> {
        let mut writer = Writer::new(0, usize::MAX);
        write(&mut writer).map_err(|fault| fault.to_string())?;
        Ok(serde_json::from_slice(&writer.finish().unwrap()).unwrap())
    }

    #[test]
    fn a_decimal_keeps_its_sign_and_its_scale() {
        let of = |unscaled: &[u8], scale| text(|writer| write(unscaled, scale, writer)).unwrap();
        assert_eq!(of(&[0x04, 0xd2], 2), "12.34");
        assert_eq!(of(&[0xfb], 3), "-0.005");
        assert_eq!(of(&[0x00, 0x80], 0), "128");
        assert_eq!(of(&[0x80], -2), "-12800");
        assert_eq!(of(&[], 2), "0.00");
        assert_eq!(of(&[0], -2), "0");
        assert_eq!(of(&i128::MIN.to_be_bytes(), 0), i128::MIN.to_string());
        assert_eq!(of(&[0xff; 17], 1), "-0.1");
    }

    #[test]
    fn a_json_number_loses_its_exponent() {
        let of = |number| text(|writer| write_number(number, writer)).unwrap();
        assert_eq!(of("-1.20E-7"), "-0.000000120");
        assert_eq!(of("1E+3"), "1000");
        assert_eq!(of("0.10"), "0.10");
    }

    #[test]
    fn size_and_scale_are_bounded() {
        let of = |unscaled: &[u8], scale| text(|writer| write(unscaled, scale, writer));
        assert!(of(&[1; 512], 16_383).is_ok());
        assert_eq!(of(&[1; 513], 0).unwrap_err(), "a decimal of 513 bytes exceeds 512 bytes");
        assert_eq!(of(&[1], -16_384).unwrap_err(), "the scale of a decimal exceeds 16383");
    }
}
