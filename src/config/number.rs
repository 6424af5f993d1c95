//! Reads numbers from their text without losing the digits that a 64-bit float lacks.

use std::borrow::Cow;
use std::cmp::Ordering;

/// The classes of numbers, in the order that Postgres gives them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum NumberClass {
    NegativeInfinity,
    Negative,
    Zero,
    Positive,
    Infinity,
    NotANumber,
}

/// A bound of a condition, or the value that is compared with it. It is an exact decimal of any
/// length, which may borrow its digits from the text.
#[derive(Clone, Debug)]
pub(crate) struct ComparedNumber<'t> {
    class: NumberClass,
    /// The magnitude is `0.digits` times ten to this power.
    exponent: i64,
    /// The significant digits, without leading and trailing zeros. The slice may contain the
    /// decimal point, which comparisons skip.
    digits: Cow<'t, [u8]>,
}

impl<'t> ComparedNumber<'t> {
    /// Reads a number as JSON or Postgres writes it.
    pub fn parse(text: &'t [u8]) -> Option<ComparedNumber<'t>> {
        let of_class = |class| ComparedNumber { class, exponent: 0, digits: Cow::Borrowed(&[]) };
        let (class, unsigned) = match text.trim_ascii() {
            b"NaN" => return Some(of_class(NumberClass::NotANumber)),
            b"Infinity" => return Some(of_class(NumberClass::Infinity)),
            b"-Infinity" => return Some(of_class(NumberClass::NegativeInfinity)),
            [b'-', rest @ ..] => (NumberClass::Negative, rest),
            [b'+', rest @ ..] => (NumberClass::Positive, rest),
            all => (NumberClass::Positive, all),
        };
        let end = unsigned.iter().position(|byte| !byte.is_ascii_digit() && *byte != b'.');
        let (mantissa, rest) = unsigned.split_at(end.unwrap_or(unsigned.len()));
        let power: i32 = match rest {
            [] => 0,
            [b'e' | b'E', power @ ..] => str::from_utf8(power).ok()?.parse().ok()?,
            _ => return None,
        };
        let point = mantissa.iter().position(|byte| *byte == b'.').unwrap_or(mantissa.len());
        let fraction = mantissa.get(point + 1..).unwrap_or_default();
        if point + fraction.len() == 0 || fraction.contains(&b'.') {
            return None;
        }
        let is_significant = |byte: &u8| matches!(*byte, b'1'..=b'9');
        let Some(first) = mantissa.iter().position(is_significant) else {
            return Some(of_class(NumberClass::Zero));
        };
        let last = mantissa.iter().rposition(is_significant)?;
        let exponent = i64::from(power) + point as i64 - first as i64 + i64::from(first > point);
        Some(ComparedNumber { class, exponent, digits: Cow::Borrowed(&mantissa[first..=last]) })
    }

    pub fn is_nan(&self) -> bool {
        self.class == NumberClass::NotANumber
    }

    fn compare_magnitude(&self, other: &Self) -> Ordering {
        let is_digit = |byte: &&u8| **byte != b'.';
        let left = self.digits.iter().filter(is_digit);
        let right = other.digits.iter().filter(is_digit);
        self.exponent.cmp(&other.exponent).then_with(|| left.cmp(right))
    }
}

/// A number of the configuration, from its JSON text.
pub(in crate::config) fn bound(json: &str) -> Option<ComparedNumber<'static>> {
    let ComparedNumber { class, exponent, digits } = ComparedNumber::parse(json.as_bytes())?;
    Some(ComparedNumber { class, exponent, digits: Cow::Owned(digits.into_owned()) })
}

impl Ord for ComparedNumber<'_> {
    fn cmp(&self, other: &Self) -> Ordering {
        self.class.cmp(&other.class).then_with(|| match self.class {
            NumberClass::Negative => other.compare_magnitude(self),
            _ => self.compare_magnitude(other),
        })
    }
}

impl PartialOrd for ComparedNumber<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for ComparedNumber<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for ComparedNumber<'_> {}

/// The finite float that is printed as the same number as `text`, if there is one. For example,
/// `1.50` has one, and a number of 22 significant digits has none.
pub(crate) fn lossless_float(text: &str) -> Option<f64> {
    let float = text.parse::<f64>().ok().filter(|float| float.is_finite())?;
    let mut buffer = ryu::Buffer::new();
    let printed = buffer.format_finite(float);
    let is_same = significant_digits(text).eq(significant_digits(printed));
    is_same.then_some(float)
}

/// The digits of a number's mantissa, without the zeros at both ends.
fn significant_digits(number: &str) -> impl Iterator<Item = u8> {
    let mantissa = number.split(['e', 'E']).next().unwrap_or_default();
    mantissa.trim_matches(['+', '-', '.', '0']).bytes().filter(u8::is_ascii_digit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_compared_exactly() {
        let number = |text: &str| bound(text).unwrap();
        assert!(number("1234567890123456790") > number("1234567890123456789"));
        assert!(number("0.10000000000000000001") > number("0.1"));
        assert!(number("-Infinity") < number("-1e400") && number("Infinity") < number("NaN"));
        assert_eq!(number("-0.00"), number("0"));
        for text in ["", ".", "-", "1.2.3", "1e", "1,000", "0x10", "$5", "nan"] {
            assert_eq!(bound(text), None, "{text}");
        }
    }

    #[test]
    fn every_spelling_of_a_number_has_the_place_of_its_value() {
        let rng = &mut fastrand::Rng::with_seed(11);
        let mut thousandths = || {
            let value = rng.i64(-30..30) * 10_i64.pow(rng.u32(..5));
            let sign = if value < 0 { "-" } else { "" };
            let (whole, fraction) = (value.abs() / 1000, value.abs() % 1000);
            let text = match rng.u8(..3) {
                0 => format!("{value}e-3"),
                1 => format!("{sign}{whole}.{fraction:03}"),
                _ => format!("{sign}0{whole}{fraction:03}.00E-3"),
            };
            (value, bound(&text).unwrap())
        };
        for _ in 0..10_000 {
            let (left, right) = (thousandths(), thousandths());
            assert_eq!(left.1.cmp(&right.1), left.0.cmp(&right.0), "{left:?} {right:?}");
        }
    }

    #[test]
    fn a_float_stands_only_for_a_number_whose_digits_it_keeps() {
        for text in ["0", "-0.00", "12.50", "0.1", "1E-7", "100000000000000000000"] {
            assert_eq!(lossless_float(text), text.parse::<f64>().ok(), "{text}");
        }
        for text in ["1234567890123456789.012", "9007199254740993", "1e-400", "1e400", "NaN"] {
            assert_eq!(lossless_float(text), None, "{text}");
        }
    }
}
