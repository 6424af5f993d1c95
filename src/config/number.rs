//! Reads numbers from their text without losing the digits that a 64-bit float lacks.

use std::cmp::Ordering;

/// A bound of a condition, or the value that is compared with it. Two whole numbers are compared
/// exactly, and any other pair as 64-bit floats.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ComparedNumber {
    whole: Option<i128>,
    float: f64,
}

impl ComparedNumber {
    pub fn parse(text: &str) -> Option<ComparedNumber> {
        Some(ComparedNumber { float: text.parse().ok()?, whole: text.parse().ok() })
    }
}

impl PartialEq for ComparedNumber {
    fn eq(&self, other: &ComparedNumber) -> bool {
        self.partial_cmp(other) == Some(Ordering::Equal)
    }
}

impl PartialOrd for ComparedNumber {
    fn partial_cmp(&self, other: &ComparedNumber) -> Option<Ordering> {
        match (self.whole, other.whole) {
            (Some(left), Some(right)) => Some(left.cmp(&right)),
            _ => self.float.partial_cmp(&other.float),
        }
    }
}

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
    fn whole_numbers_are_compared_exactly() {
        let number = |text: &str| ComparedNumber::parse(text).unwrap();
        assert!(number("1234567890123456790") > number("1234567890123456789"));
        assert!(number("-9007199254740993") < number("-9007199254740992"));
        assert!(number("5") < number("5.5"));
        assert_eq!(number("5"), number("5.0"));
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
