//! Reads the body of a webhook request and decompresses it, while enforcing the limits on its size,
//! on the time that it may take, and on memory.

use std::io::Read;

use flate2::bufread::MultiGzDecoder;
use http_body_util::BodyExt as _;
use hyper::HeaderMap;
use hyper::body::{Body as _, Incoming};
use hyper::header::{CONTENT_ENCODING, HeaderName, TRANSFER_ENCODING};
use tokio::time::Instant;

use super::connection::WebhookConnection;
use super::exchange::Exchange;
use super::reply::Rejection;
use crate::ingest::http::UNRESERVED_BYTES;

/// The encoding of a body, and the limit of its size after decompression.
#[derive(Clone, Copy)]
pub(super) struct BodyFormat {
    is_gzip: bool,
    max_bytes: u64,
}

impl BodyFormat {
    /// `is_raw`: the body stays in its content encoding.
    pub fn of(headers: &HeaderMap, max_bytes: u64, is_raw: bool) -> Result<BodyFormat, Rejection> {
        let is_gzip = |coding: &[u8]| {
            coding.eq_ignore_ascii_case(b"gzip") || coding.eq_ignore_ascii_case(b"x-gzip")
        };
        let mut content = codings(headers, CONTENT_ENCODING, b"identity").filter(|_| !is_raw);
        let transfer = codings(headers, TRANSFER_ENCODING, b"chunked").next();
        match (content.next(), content.next(), transfer) {
            (None, None, None) => Ok(BodyFormat { is_gzip: false, max_bytes }),
            (Some(only), None, None) if is_gzip(only) => {
                Ok(BodyFormat { is_gzip: true, max_bytes })
            }
            _ => Err(Rejection::Encoding),
        }
    }

    /// The limit of the body as it is sent. Deflate may take 9 bits for a byte, and gzip adds a
    /// header.
    fn max_sent_bytes(self) -> u64 {
        self.max_bytes + if self.is_gzip { self.max_bytes / 8 + 1024 } else { 0 }
    }

    /// The most memory that a body of `sent` bytes can need.
    fn max_memory(self, sent: u64) -> u64 {
        sent + if self.is_gzip { self.max_bytes } else { 0 }
    }

    /// Reads the body as it is sent. `deadline` moves by the time that a reservation takes.
    pub async fn read(
        self,
        body: &mut Incoming,
        connection: &WebhookConnection,
        mut deadline: Instant,
        exchange: &mut Exchange<'_>,
    ) -> Result<Vec<u8>, Rejection> {
        let declared = body.size_hint().exact();
        let most = declared.unwrap_or(self.max_sent_bytes());
        // The declared length counts from the start: hyper sends `100 Continue` on the first read.
        let mut needed = declared.unwrap_or(0);
        let mut data = bytes::Bytes::new();
        let mut buffer = Vec::new();
        loop {
            if needed > self.max_sent_bytes() {
                return Err(self.too_large());
            }
            if !exchange.may_buffer(needed) {
                deadline += exchange.reserve(self.max_memory(most)).await?;
            }
            if needed > buffer.capacity() as u64 {
                let capacity = needed.max(2 * buffer.capacity() as u64).min(most);
                buffer.reserve_exact(capacity as usize - buffer.len());
            }
            // A copy, so that hyper can reuse its read buffer.
            buffer.extend_from_slice(&std::mem::take(&mut data));
            if body.is_end_stream() {
                return Ok(buffer);
            }
            match connection.until(deadline, body.frame()).await.ok_or(Rejection::SlowBody)? {
                None => return Ok(buffer),
                Some(Ok(frame)) => data = frame.into_data().unwrap_or_default(),
                Some(Err(_)) => {
                    let why = "the body ends early, or its chunks are malformed";
                    return Err(Rejection::Malformed(why.to_owned()));
                }
            }
            needed = (buffer.len() + data.len()) as u64;
        }
    }

    /// The payload in a body that was read.
    pub async fn decode(
        self,
        sent: Vec<u8>,
        exchange: &mut Exchange<'_>,
    ) -> Result<Vec<u8>, Rejection> {
        if !self.is_gzip || sent.is_empty() {
            return Ok(sent);
        }
        if !exchange.may_buffer(self.max_bytes) {
            if let Some(payload) = inflate(&sent, UNRESERVED_BYTES)? {
                return Ok(payload);
            }
            exchange.reserve(self.max_memory(sent.len() as u64)).await?;
        }
        inflate(&sent, self.max_bytes)?.ok_or_else(|| self.too_large())
    }

    fn too_large(self) -> Rejection {
        Rejection::TooLarge(format!("the body exceeds max_body_bytes, {} bytes", self.max_bytes))
    }
}

/// The items of a header that lists codings, without the `neutral` one.
fn codings<'h>(
    headers: &'h HeaderMap,
    name: HeaderName,
    neutral: &'static [u8],
) -> impl Iterator<Item = &'h [u8]> {
    let values = headers.get_all(name).into_iter();
    let items = values.flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
    items.map(<[u8]>::trim_ascii).filter(|it| !it.is_empty() && !it.eq_ignore_ascii_case(neutral))
}

/// Inflates every member of a gzip file; `None` as soon as the output passes `limit` bytes.
fn inflate(gzip: &[u8], limit: u64) -> Result<Option<Vec<u8>>, Rejection> {
    let mut payload = Vec::new();
    let read = MultiGzDecoder::new(gzip).take(limit + 1).read_to_end(&mut payload);
    let length =
        read.map_err(|why| Rejection::Malformed(format!("the body is not gzip: {why}")))?;
    // The budget counts the length, and the buffer has grown by doubling.
    payload.shrink_to_fit();
    Ok((length as u64 <= limit).then_some(payload))
}

#[cfg(test)]
mod tests {
    use flate2::Compression;
    use flate2::bufread::GzEncoder;

    use super::*;

    fn gzip(bytes: &[u8]) -> Vec<u8> {
        let mut gzip = Vec::new();
        GzEncoder::new(bytes, Compression::fast()).read_to_end(&mut gzip).unwrap();
        gzip
    }

    #[test]
    fn the_limit_is_exact_and_spans_the_members() {
        let members = [gzip(b"abc"), gzip(b""), gzip(b"de")].concat();
        assert_eq!(inflate(&members, 5), Ok(Some(b"abcde".to_vec())));
        assert_eq!(inflate(&members, 4), Ok(None));
    }

    #[test]
    fn a_payload_at_the_limit_fits_although_gzip_enlarges_it() {
        let mut random = fastrand::Rng::with_seed(1);
        for max_bytes in [1, 100, 100_000] {
            let payload: Vec<u8> = (0..max_bytes).map(|_| random.u8(..)).collect();
            let format = BodyFormat { is_gzip: true, max_bytes };
            assert!(
                (max_bytes + 1..=format.max_sent_bytes()).contains(&(gzip(&payload).len() as _))
            );
        }
    }

    #[test]
    fn damaged_gzip_never_gives_another_payload() {
        let payload = b"{\"event\":\"created\"}\n".repeat(50);
        let whole = gzip(&payload);
        let mut random = fastrand::Rng::with_seed(2);
        for length in 1..whole.len() {
            assert!(inflate(&whole[..length], 4096).is_err(), "cut at {length}");
        }
        assert!(inflate(&[&whole[..], b"rest"].concat(), 4096).is_err());
        for _ in 0..2_000 {
            let mut damaged = whole.clone();
            damaged[random.usize(..whole.len())] = random.u8(..);
            if let Ok(Some(inflated)) = inflate(&damaged, 4096) {
                assert_eq!(inflated, payload);
            }
        }
    }
}
