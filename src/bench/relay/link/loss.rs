//! Simulates packet loss by dropping single TCP segments. The kernel passes up to 45 segments to
//! the TUN device as one large packet, which keeps the simulation cheap. Dropping all of such a
//! packet would multiply the loss rate, so it is split and only the lost segments are removed.

use std::ops::Range;

/// The length of the `virtio_net_hdr` before each packet.
pub(super) const VNET_HEADER: usize = 10;
/// Its `gso_type` for several TCP segments over IPv4.
const GSO_TCPV4: u8 = 1;
/// The TCP flags that belong to the last segment: FIN and PSH.
const LAST_FLAGS: u8 = 0x09;

/// The layout of a packet that stands for several TCP segments.
struct Segments {
    /// The payload bytes of each segment but the last.
    segment: usize,
    /// Where the TCP header and the payload begin.
    tcp: usize,
    payload: usize,
}

impl Segments {
    fn of(packet: &[u8]) -> Option<Segments> {
        (packet[1] == GSO_TCPV4).then(|| {
            let segment = usize::from(u16::from_ne_bytes([packet[4], packet[5]]));
            let tcp = VNET_HEADER + usize::from(packet[VNET_HEADER] & 0x0f) * 4;
            Segments { segment, tcp, payload: tcp + usize::from(packet[tcp + 12] >> 4) * 4 }
        })
    }
}

/// The bytes that a packet takes on a real link, where each segment has its own IP and TCP header.
pub(super) fn wire_bytes(packet: &[u8]) -> usize {
    let Some(Segments { segment, payload, .. }) = Segments::of(packet) else {
        return packet.len() - VNET_HEADER;
    };
    let data = packet.len() - payload;
    data + data.div_ceil(segment) * (payload - VNET_HEADER)
}

/// The packets that remain of `packet`. `is_lost` decides about each segment in turn.
pub(super) fn surviving(packet: &[u8], mut is_lost: impl FnMut() -> bool) -> Vec<Vec<u8>> {
    let Some(Segments { segment, tcp, payload }) = Segments::of(packet) else {
        return if is_lost() { Vec::new() } else { vec![packet.to_vec()] };
    };
    let lost = (payload..packet.len()).step_by(segment).filter(|_| is_lost());
    let mut parts = Vec::new();
    let mut start = payload;
    for end in lost.chain([packet.len()]) {
        if start < end {
            parts.push(part(packet, tcp, payload, start..end));
        }
        start = end + segment;
    }
    parts
}

/// A packet with only the bytes `kept` of the payload. The receiver ignores TCP's checksum.
fn part(packet: &[u8], tcp: usize, payload: usize, kept: Range<usize>) -> Vec<u8> {
    let mut part = [&packet[..payload], &packet[kept.clone()]].concat();
    if kept.end < packet.len() {
        part[tcp + 13] &= !LAST_FLAGS;
    }
    let sequence = u32::from_be_bytes([4, 5, 6, 7].map(|at| packet[tcp + at]));
    let sequence = sequence.wrapping_add((kept.start - payload) as u32);
    part[tcp + 4..tcp + 8].copy_from_slice(&sequence.to_be_bytes());
    let length = (part.len() - VNET_HEADER) as u16;
    let ip = &mut part[VNET_HEADER..tcp];
    ip[2..4].copy_from_slice(&length.to_be_bytes());
    ip[10..12].fill(0);
    let checksum = checksum(ip);
    ip[10..12].copy_from_slice(&checksum.to_be_bytes());
    part
}

/// The Internet checksum of RFC 1071.
fn checksum(header: &[u8]) -> u16 {
    let words = header.as_chunks().0.iter().map(|word| u32::from(u16::from_be_bytes(*word)));
    let fold = |sum: u32| (sum & 0xffff) + (sum >> 16);
    !(fold(fold(words.sum())) as u16)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Segments of two bytes.
    fn packet(sequence: u32, flags: u8, payload: &[u8]) -> Vec<u8> {
        let mut headers = [0; VNET_HEADER + 40];
        headers[1] = GSO_TCPV4;
        headers[4..6].copy_from_slice(&2_u16.to_ne_bytes());
        let (ip, tcp) = headers[VNET_HEADER..].split_at_mut(20);
        ip[0] = 0x45;
        ip[3] = 40 + payload.len() as u8;
        tcp[12] = 0x50;
        tcp[13] = flags;
        ip[10..12].copy_from_slice(&(!(0x4500 + 40 + payload.len() as u16)).to_be_bytes());
        tcp[4..8].copy_from_slice(&sequence.to_be_bytes());
        [&headers, payload].concat()
    }

    #[test]
    fn a_lost_segment_leaves_its_neighbours_as_valid_packets() {
        let whole = packet(u32::MAX, 0x19, b"aabbccd");
        let without = |lost: &[usize]| {
            let mut numbers = 0..;
            surviving(&whole, || lost.contains(&numbers.next().unwrap()))
        };
        assert_eq!(without(&[]), std::slice::from_ref(&whole));
        assert_eq!(without(&[1]), [packet(u32::MAX, 0x10, b"aa"), packet(3, 0x19, b"ccd")]);
        assert_eq!(without(&[0, 3]), [packet(1, 0x10, b"bbcc")]);
        assert!(without(&[0, 1, 2, 3]).is_empty());
        assert_eq!(wire_bytes(&whole), 7 + 4 * 40);
        let single = [0; VNET_HEADER + 40];
        assert_eq!([true, false].map(|is_lost| surviving(&single, || is_lost).len()), [0, 1]);
    }
}
