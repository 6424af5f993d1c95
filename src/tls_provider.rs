//! Chooses the cryptography of TLS, for every client and listener.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;

/// The algorithms of ring, which include no post-quantum key exchange.
#[expect(deprecated, reason = "rustls prefers aws-lc, a large C library that lengthens the build")]
pub fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}
