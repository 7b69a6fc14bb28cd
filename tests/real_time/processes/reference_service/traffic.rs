//! Clients that check every response against the service's guarantees. They never retry.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;
use std::time::Duration;

use memberlist_tests::http::{Response, try_http};

/// The delay before each request.
const REQUEST_INTERVAL: Duration = Duration::from_millis(15);

/// Enough users that every deploy step moves some of their actors.
const USERS: usize = 8;

struct Session {
    user: String,
    /// The header line that carries the session's cookie.
    cookie: String,
}

pub struct Client<'a> {
    pub addr: &'a str,
    pub is_done: &'a AtomicBool,
}

impl Client<'_> {
    fn rounds(&self) -> impl Iterator<Item = usize> {
        (0..).take_while(|_| !self.is_done.load(Relaxed))
    }

    fn send(&self, method: &str, path: &str, headers: &str, body: &str) -> Response {
        thread::sleep(REQUEST_INTERVAL);
        try_http(self.addr, method, path, headers, body)
            .unwrap_or_else(|error| panic!("{method} {path}: {error}"))
    }

    fn ok(&self, method: &str, path: &str, headers: &str, body: &str) -> Response {
        let response = self.send(method, path, headers, body);
        assert_eq!(response.status, 200, "{method} {path}: {response:?}");
        response
    }

    /// Logs users in and out. The sessions that remain, and the logouts, must outlast all deploys.
    pub fn use_sessions(&self) {
        let mut logged_in = Vec::new();
        let mut logged_out = Vec::new();
        for round in self.rounds() {
            let session = self.log_in(format!("user-{round}"));
            self.assert_logged_in(&session);
            if round % 2 == 0 {
                logged_in.push(session);
            } else {
                self.ok("POST", "/logout", &session.cookie, "");
                self.assert_logged_out(&session);
                logged_out.push(session);
            }

            let earlier_session = &logged_in[round * 7 % logged_in.len()];
            self.assert_logged_in(earlier_session);
        }

        for session in &logged_in {
            self.assert_logged_in(session);
        }
        for session in &logged_out {
            self.assert_logged_out(session);
        }
        eprintln!("{} sessions and {} logouts were kept", logged_in.len(), logged_out.len());
    }

    fn log_in(&self, user: String) -> Session {
        let head = self.ok("POST", &format!("/login/{user}"), "", "").head;
        let cookie = head.lines().find_map(|line| line.strip_prefix("set-cookie: ")?.split(';').next());
        Session { user, cookie: format!("cookie: {}\r\n", cookie.unwrap()) }
    }

    fn assert_logged_in(&self, session: &Session) {
        assert_eq!(self.ok("GET", "/me", &session.cookie, "").body, session.user);
    }

    fn assert_logged_out(&self, session: &Session) {
        assert_eq!(self.send("GET", "/me", &session.cookie, "").status, 401);
    }

    pub fn fill_carts(&self, family: &str) {
        let mut carts = vec![Vec::new(); USERS];
        let items = |response: Response| serde_json::from_str::<Vec<String>>(&response.body).unwrap();
        for round in self.rounds() {
            let user = round % USERS;
            let item = format!("item-{round}");
            let response = self.ok("POST", &format!("/carts/{family}-{user}/{item}"), "", "");
            carts[user].push(item);
            assert_eq!(items(response), carts[user]);
        }
        for (user, cart) in carts.iter().enumerate() {
            assert_eq!(items(self.ok("GET", &format!("/carts/{family}-{user}"), "", "")), *cart);
        }
        eprintln!("{} cart items were kept", carts.iter().map(Vec::len).sum::<usize>());
    }

    /// Adds items, of which those in flight at a crashing replica may fail. Every item that a response has shown
    /// must stay in its cart, once and in order.
    pub fn fill_carts_despite_crashes(&self, family: &str) {
        let mut carts = vec![Vec::new(); 2 * USERS];
        let mut failures = 0;
        let check = |cart: &mut Vec<String>, response: Response| {
            let items: Vec<String> = serde_json::from_str(&response.body).unwrap();
            assert!(items.starts_with(cart) && items.is_sorted_by(|a, b| a != b), "{items:?} after {cart:?}");
            *cart = items;
        };
        for round in self.rounds() {
            thread::sleep(REQUEST_INTERVAL);
            let user = round % carts.len();
            let item = format!("item-{round}");
            match try_http(self.addr, "POST", &format!("/carts/{family}-{user}/{item}"), "", "") {
                Ok(response) if response.status == 200 => {
                    check(&mut carts[user], response);
                    assert_eq!(carts[user].last(), Some(&item));
                }
                _ => failures += 1,
            }
        }
        for (user, cart) in carts.iter_mut().enumerate() {
            check(cart, self.ok("GET", &format!("/carts/{family}-{user}"), "", ""));
        }
        let kept: usize = carts.iter().map(Vec::len).sum();
        eprintln!("{kept} cart items were kept, and {failures} requests failed");
        assert!(kept > failures);
    }

    /// In each round, four threads send 120 requests for each of several new users. The exact number that is allowed
    /// depends on the timing of moves and answers, so `tests/virtual_time/rate_limits` checks it in virtual time.
    pub fn exceed_rate_limits(&self) {
        for round in self.rounds() {
            let count_allowed = || {
                let mut allowed = [0; USERS];
                for user in (0..30).flat_map(|_| 0..USERS) {
                    let response = self.send("GET", &format!("/limited/user-{round}-{user}"), "", "");
                    assert!(matches!(response.status, 200 | 429), "{response:?}");
                    if response.status == 200 {
                        allowed[user] += 1;
                    }
                }
                allowed
            };
            let counts = thread::scope(|scope| {
                let threads: [_; 4] = std::array::from_fn(|_| scope.spawn(count_allowed));
                threads.map(|thread| thread.join().unwrap())
            });
            for user in 0..USERS {
                let allowed: usize = counts.iter().map(|allowed| allowed[user]).sum();
                // At most six replicas share the limit.
                assert!(allowed >= 100 / 6, "round {round}: {allowed}");
            }

            // While the owner is late, each replica allows a whole burst, so 120 requests may all be allowed.
            let path = format!("/limited/user-{round}-0");
            let is_refused = (0..2000).any(|_| self.send("GET", &path, "", "").status == 429);
            assert!(is_refused, "round {round}");
        }
    }

    pub fn change_flags(&self) {
        for round in self.rounds() {
            let value = format!("value {round}");
            self.ok("PUT", "/flags/banner", "", &value);
            assert_eq!(self.ok("GET", "/flags/banner", "", "").body, value);
        }
    }
}
