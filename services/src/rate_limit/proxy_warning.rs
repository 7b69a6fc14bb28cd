//! Warnings about requests which suggest that a `ClientAddress` does not match the proxies of its service.

use std::net::IpAddr;
use std::sync::Once;

/// A reason why many clients may share one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProxyWarning {
    UnknownPeer,
    UnlistedProxy,
    NoClientAddress,
    UnlistedHop,
    ListedClient,
}

impl ProxyWarning {
    /// Logs each warning once per process, because clients can provoke it, and because an application may create a
    /// `ClientAddress` for each request.
    pub(super) fn log(self, peer: Option<IpAddr>, header: &str) {
        static LOGGED: [Once; 5] = [const { Once::new() }; 5];

        let peer = peer.map(tracing::field::display);
        LOGGED[self as usize].call_once(|| tracing::warn!(peer, header, "{}", self.message()));
    }

    fn message(self) -> &'static str {
        match self {
            Self::UnknownPeer => {
                "the address of a client is unknown, so all such clients share one rate limit"
            }
            Self::UnlistedProxy => {
                "a request did not come from a listed proxy; if the peer is your proxy, its clients share one \
                 rate limit until you list it in `ClientAddress::behind`"
            }
            Self::NoClientAddress => {
                "a listed proxy sent no client address, so such requests share one rate limit; make the proxy \
                 write the header, or check `ClientAddress::header` and `hops`"
            }
            Self::UnlistedHop => {
                "a request was forwarded by an unlisted address; if your load balancer or CDN appends that \
                 address, its clients share one rate limit until you set `ClientAddress::hops` or `header`"
            }
            Self::ListedClient => {
                "a client's address is in a listed network; if it belongs to another proxy, its clients share \
                 one rate limit until you raise `ClientAddress::hops` or change `header`"
            }
        }
    }
}
