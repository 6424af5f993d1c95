//! Parses the command-line flags of the benchmarks that take a size or a duration. They accept the
//! same spellings as the configuration, such as `8MiB`, or a bare number in the flag's own unit.

use std::ops::RangeInclusive;
use std::time::Duration;

use clap::builder::TypedValueParser;

use crate::config::value;

/// A number of bytes within `range`.
pub(super) fn bytes<T>(range: RangeInclusive<u64>) -> impl TypedValueParser<Value = T>
where
    T: TryFrom<u64> + Clone + Send + Sync + 'static,
{
    move |text: &str| read(text, &range, "bytes", value::size)
}

/// A number of seconds within `range`.
pub(super) fn seconds(range: RangeInclusive<u64>) -> impl TypedValueParser<Value = u64> {
    move |text: &str| read::<u64>(text, &range, "seconds", |it| count(it, Duration::from_secs(1)))
}

/// A number of milliseconds within `range`.
pub(super) fn millis(range: RangeInclusive<u64>) -> impl TypedValueParser<Value = u64> {
    move |text: &str| read::<u64>(text, &range, "ms", |it| count(it, Duration::from_millis(1)))
}

/// The same, with an error that offers `advice` as the alternative to a valid number.
pub(super) fn advised_millis(
    range: RangeInclusive<u64>,
    advice: &'static str,
) -> impl TypedValueParser<Value = u64> {
    move |text: &str| {
        let millis = read::<u64>(text, &range, "ms", |it| count(it, Duration::from_millis(1)));
        let (least, most) = (range.start(), range.end());
        millis.map_err(|_| {
            format!("expected {least} to {most} ms; write a whole number, or {advice}")
        })
    }
}

fn count(text: &str, unit: Duration) -> Result<u64, &'static str> {
    let nanos = value::duration(text)?.as_nanos();
    let unit = unit.as_nanos();
    let count = u64::try_from(nanos / unit).ok().filter(|_| nanos.is_multiple_of(unit));
    count.ok_or("a duration that is a whole number of them")
}

fn read<T: TryFrom<u64>>(
    text: &str,
    range: &RangeInclusive<u64>,
    unit: &str,
    parse: fn(&str) -> Result<u64, &'static str>,
) -> Result<T, String> {
    let expected = format!("expected {} to {} {unit}", range.start(), range.end());
    let number = text.parse().or_else(|_| parse(text));
    let number = number.map_err(|needed| format!("{expected}; write {needed}"))?;
    T::try_from(number).ok().filter(|_| range.contains(&number)).ok_or(expected)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use crate::bench::relay::RelayArgs;

    #[derive(Debug, Parser)]
    struct Arguments {
        #[command(flatten)]
        relay: RelayArgs,
    }

    fn parse(flags: &str) -> Result<Arguments, String> {
        let line = format!("relay {flags}");
        Arguments::try_parse_from(line.split(' ')).map_err(|error| error.to_string())
    }

    #[test]
    fn flags_take_the_spellings_of_the_configuration() {
        let flags = "--size 1kb --max-batch-bytes 1.5MiB --duration 1m30s --latency 7 \
                     --round-trip 0.08s --verify OFF --peer None";
        let args = parse(flags).unwrap().relay;
        assert_eq!((args.size, args.max_batch_bytes), (1_000, 3 << 19));
        assert_eq!((args.duration, args.latency, args.round_trip), (Some(90), 7, 80));
        let shown = format!("{:?}", parse("--up a:b@east --down [::1]").unwrap());
        assert!(shown.contains("a@east:8090") && shown.contains("@[::1]:8090"), "{shown}");
        for (flags, words) in [
            ("--duration 1.5s", "whole number"),
            ("--duration 2h", "1 to 3600 seconds"),
            ("--size 5GiB", "0 to 10000000 bytes"),
        ] {
            assert!(parse(flags).unwrap_err().contains(words), "{flags}");
        }
    }
}
