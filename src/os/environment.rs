//! Logs the environment variables with which libraries change the behaviour of the daemon.
//!
//! A service inherits its environment, so such a variable can be in effect although the operator
//! never chose it and the configuration does not show it.

/// These replace the host's certificate authorities, for every TLS connection that names no others.
const AUTHORITY_VARIABLES: [&str; 2] = ["SSL_CERT_FILE", "SSL_CERT_DIR"];
/// The allocator takes its options from the variables with this prefix, in either case.
const ALLOCATOR_PREFIX: &str = "MIMALLOC_";

/// Logs one line for each such variable that is set. Call it once, when the daemon starts.
pub(crate) fn log_overrides() {
    for (name, value) in std::env::vars_os() {
        let Some(variable) = name.to_str() else { continue };
        if AUTHORITY_VARIABLES.contains(&variable) {
            // This is no warning, because many container images set these variables.
            tracing::info!(?value, "{variable} replaces the host's certificate authorities");
        } else if variable.to_ascii_uppercase().starts_with(ALLOCATOR_PREFIX) {
            tracing::warn!(
                variable,
                ?value,
                advice = "unset the variable, unless you are tuning the allocator",
                "an option of the allocator is set, so the memory limit may not hold"
            );
        }
    }
}
