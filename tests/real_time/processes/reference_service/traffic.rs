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
        let (mut logged_in, mut logged_out) = (Vec::new(), Vec::new());
        let check_login =
            |(user, cookie): &(String, String)| assert_eq!(self.ok("GET", "/me", cookie, "").body, *user);
        let check_logout = |cookie: &String| assert_eq!(self.send("GET", "/me", cookie, "").status, 401);
        for round in self.rounds() {
            let user = format!("user-{round}");
            let head = self.ok("POST", &format!("/login/{user}"), "", "").head;
            let cookie = head.lines().find_map(|line| line.strip_prefix("set-cookie: ")?.split(';').next());
            let session = (user, format!("cookie: {}\r\n", cookie.unwrap()));
            check_login(&session);
            if round % 2 == 0 {
                logged_in.push(session);
            } else {
                self.ok("POST", "/logout", &session.1, "");
                check_logout(&session.1);
                logged_out.push(session.1);
            }
            check_login(&logged_in[round * 7 % logged_in.len()]);
        }
        logged_in.iter().for_each(check_login);
        logged_out.iter().for_each(check_logout);
        eprintln!("{} sessions and {} logouts were kept", logged_in.len(), logged_out.len());
    }

    pub fn fill_carts(&self, family: &str) {
        let mut carts = vec![Vec::new(); USERS];
        let items = |response: Response| serde_json::from_str::<Vec<String>>(&response.body).unwrap();
        for round in self.rounds() {
            let (user, item) = (round % USERS, format!("item-{round}"));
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
        let (mut carts, mut failures) = (vec![Vec::new(); 2 * USERS], 0);
        let check = |cart: &mut Vec<String>, response: Response| {
            let items: Vec<String> = serde_json::from_str(&response.body).unwrap();
            assert!(items.starts_with(cart) && items.is_sorted_by(|a, b| a != b), "{items:?} after {cart:?}");
            *cart = items;
        };
        for round in self.rounds() {
            thread::sleep(REQUEST_INTERVAL);
            let (user, item) = (round % carts.len(), format!("item-{round}"));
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
                    allowed[user] += usize::from(response.status == 200);
                }
                allowed
            };
            let counts = thread::scope(|scope| {
                [(); 4].map(|()| scope.spawn(count_allowed)).map(|thread| thread.join().unwrap())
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
