//! Parses the values of `--accept-tail`, which give the offset at which each partition resumes.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

/// The next upstream offset to copy, of this partition or of the one that `--partition` names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tail {
    partition: Option<u32>,
    /// `None` for `auto`.
    offset: Option<u64>,
}

impl Tail {
    /// Every partition goes on where both sides agree.
    pub(crate) const AUTO: Tail = Tail { partition: None, offset: None };
}

impl FromStr for Tail {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Tail, Self::Err> {
        if text == "auto" {
            return Ok(Tail::AUTO);
        }
        let read = || {
            let Some((partition, offset)) = text.split_once(':') else {
                return Some(Tail { partition: None, offset: Some(text.parse().ok()?) });
            };
            Some(Tail {
                partition: Some(partition.parse().ok()?),
                offset: Some(offset.parse().ok()?),
            })
        };
        read().ok_or("expected an offset, or partition and offset: 4711 or 3:4711; or auto")
    }
}

impl fmt::Display for Tail {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.partition, self.offset) {
            (_, None) => write!(f, "auto"),
            (Some(partition), Some(offset)) => write!(f, "{partition}:{offset}"),
            (None, Some(offset)) => write!(f, "{offset}"),
        }
    }
}

/// The next upstream offset to copy, by partition. The error is a usage error.
pub(crate) fn places(only: Option<u32>, tails: &[Tail]) -> Result<BTreeMap<u32, u64>, String> {
    let mut places = BTreeMap::new();
    for tail in tails.iter().filter(|_| tails != [Tail::AUTO]) {
        let offset = tail.offset.ok_or("--accept-tail auto cannot be combined with offsets")?;
        let Some(partition) = tail.partition.or(only) else {
            return Err(format!(
                "--accept-tail {tail} does not name a partition: add --partition, or name it \
                 there, as in --accept-tail 0:{tail}"
            ));
        };
        if let Some(only) = only.filter(|only| *only != partition) {
            return Err(format!(
                "--accept-tail {tail} does not match --partition {only}: leave --partition out to \
                 name several"
            ));
        }
        if places.insert(partition, offset).is_some() {
            return Err(format!("--accept-tail names partition {partition} twice"));
        }
    }
    Ok(places)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_partition_is_named_once_with_its_own_offset() {
        let read = |only, text: &str| {
            let tails: Vec<Tail> = text.split(',').map(|tail| tail.parse().unwrap()).collect();
            places(only, &tails).map(|places| places.into_iter().collect::<Vec<_>>())
        };
        assert_eq!(read(Some(3), "4711"), Ok(vec![(3, 4711)]));
        assert_eq!(read(Some(3), "3:4711"), Ok(vec![(3, 4711)]));
        assert_eq!(read(None, "3:4711,0:7"), Ok(vec![(0, 7), (3, 4711)]));
        for (only, text, words) in [
            (None, "7", "does not name a partition"),
            (None, "0:7,8", "does not name a partition"),
            (Some(3), "3:7,4:7", "does not match --partition 3"),
            (Some(3), "7,8", "partition 3 twice"),
            (None, "0:7,0:7", "partition 0 twice"),
        ] {
            let refused = read(only, text).expect_err(text);
            assert!(refused.contains(words), "{text}: {refused}");
        }
        for text in ["", ":", "0:", ":7", "x", "0:7:8", "-1", "0:-1"] {
            assert!(text.parse::<Tail>().is_err(), "{text}");
        }
    }
}
