//! The users, thieves and bots of the simulation.
//!
//! A request is a script of steps such as `auth renew`, which [`crate::sessions::harness::site`] explains.

use std::cell::Cell;

use memberlist_tests::{ms, secs};
use rand::RngExt;
use rand::seq::IndexedRandom;
use tokio::time::{sleep, timeout};

use super::Simulation;
use crate::sessions::browser::{self, Site};
use crate::sessions::harness::site::{PendingResponse, Response};
use crate::sessions::*;

const LOGINS_A_DAY: f64 = 50_000.0;
const LOGOUTS_A_DAY: f64 = 20_000.0;
const CRAWLERS_A_DAY: f64 = 5.0 * 24.0 * 3600.0;
const BOTS_WITH_COOKIES_A_DAY: f64 = 5000.0;

/// The sessions that a bot with cookies creates during a flood. They fill the store in about half an hour.
const FLOOD_A_MINUTE: usize = 6000;

/// A client that always uses the same adapter. A clone has a copy of the cookie.
#[derive(Clone)]
pub struct Browser {
    adapter: Adapter,
    cookie: String,
}

impl Browser {
    /// Sends a request with the browser's cookie, and stores the cookie of the response.
    async fn send(&mut self, site: &Site, script: &str) -> Response {
        let response = site.send(script, &self.cookie).await;
        assert!(response.status < 500, "{script} with {:?}: {response:?}", self.adapter);
        self.cookie = response.cookie_or(&self.cookie);
        response
    }
}

pub struct User {
    name: String,
    browser: Browser,
    /// The hours of the next and of the last visit.
    next_visit: usize,
    last_visit: usize,
    /// Whether the user logs out at the last visit, instead of abandoning the session.
    logs_out: bool,
    /// The user's latest event, for the report of a violation.
    last_event: &'static str,
}

impl Simulation {
    fn any_replica(&mut self) -> usize {
        *self.serving.choose(&mut self.rng).expect("a replica")
    }

    fn site(&self, number: usize, browser: &Browser) -> Site {
        self.replica(number).sliding[browser.adapter as usize].clone()
    }

    /// Returns a site that does not extend the sessions that it reads.
    fn fixed_site(&self, number: usize, browser: &Browser) -> Site {
        self.replica(number).fixed[browser.adapter as usize].clone()
    }

    fn any_site(&mut self, browser: &Browser) -> Site {
        let number = self.any_replica();
        self.site(number, browser)
    }

    fn new_browser(&mut self) -> Browser {
        let adapter = *Adapter::ALL.choose(&mut self.rng).unwrap();
        Browser { adapter, cookie: String::new() }
    }

    /// Lets a third of the handlers run in a task of their own, some of them after a layer has read the session.
    fn in_any_task(&mut self, script: &str) -> String {
        let is_spawned = self.rng.random_ratio(1, 3);
        self.cover_if("spawned handlers", is_spawned);
        if !is_spawned {
            return script.to_owned();
        }

        let task = ["spawn", "read spawn"].choose(&mut self.rng).unwrap();
        format!("{task} {script}")
    }

    /// Sometimes begins a request that outlasts the protection of a replaced key, and ignores its session until then.
    async fn draw_long_poll(&mut self, browser: &Browser) -> Option<PendingResponse> {
        let is_drawn = self.rng.random_ratio(1, 10);
        self.cover_if("long polls", is_drawn);
        if !is_drawn {
            return None;
        }

        let script =
            *["lazy wait=20000 done", "lazy wait=20000", "wait=20000"].choose(&mut self.rng).unwrap();
        let site = self.any_site(browser);
        let script = self.in_any_task(script);
        let poll = site.spawn(&script, &browser.cookie);
        sleep(ms(1)).await;
        Some(poll)
    }

    /// Returns how many events happen in this hour. The scaled rate is rounded up or down at random.
    fn draw_hourly_count(&mut self, daily_rate: f64) -> usize {
        let hourly_rate = daily_rate / 24.0 / self.scale as f64;
        (hourly_rate + self.rng.random::<f64>()) as usize
    }

    /// A new user opens the login form, which creates a guest session, and logs in, which renews that session.
    async fn log_in(&mut self) {
        let name = format!("user-{}", self.ended.len());
        let mut browser = self.new_browser();
        let site = self.any_site(&browser);
        assert_eq!(browser.send(&site, "user=guest").await.status, 200);
        let form = browser.clone();
        let poll = self.draw_long_poll(&form).await;

        let script = self.in_any_task(&format!("auth renew user={name}"));
        let site = self.any_site(&browser);
        let login = browser.send(&site, &script).await;
        if login.body != name {
            return self.report(format!("{:?}: a login form has lost its session", browser.adapter));
        }

        // Another request of the same page still has the old cookie.
        let mut last_event = "a login";
        if self.rng.random_ratio(1, 5) {
            let script = *["me", "cart=tea"].choose(&mut self.rng).unwrap();
            let script = self.in_any_task(script);
            let site = self.any_site(&form);
            let response = site.send(&script, &form.cookie).await;
            browser.cookie = response.cookie_or(&browser.cookie);
            last_event = "a request beside the login";
        }
        if let Some(poll) = poll {
            browser.cookie = poll.await.cookie_or(&browser.cookie);
            last_event = "a long poll beside the login";
        }
        self.ended.push((form, "a renewal"));

        // A user usually stays for a few hours, and sometimes for weeks.
        let stay_hours = if self.rng.random_ratio(1, 50) { 48..28 * 24 } else { 1..5 };
        let last_visit = self.hour + self.rng.random_range(stay_hours);
        let logs_out = self.rng.random_bool(LOGOUTS_A_DAY / LOGINS_A_DAY);
        self.users.push(User { name, browser, next_visit: self.hour + 1, last_visit, logs_out, last_event });
    }

    pub(super) async fn log_users_in(&mut self) {
        for _ in 0..self.draw_hourly_count(LOGINS_A_DAY) {
            self.log_in().await;
        }
    }

    /// Logs a user in without the replica `lagging`.
    pub(super) async fn log_in_beside(&mut self, lagging: usize) {
        let serving = self.serving.clone();
        self.serving.retain(|number| *number != lagging);
        self.log_in().await;
        self.serving = serving;
    }

    /// Sends the newest user to a replica that may lack the session. The user's next visit checks the cookie.
    pub(super) async fn visit_lagging(&mut self, number: usize) {
        let Some(mut user) = self.users.pop() else { return };
        let site = self.site(number, &user.browser);
        let script = self.in_any_task("me");
        let response = user.browser.send(&site, &script).await;
        self.cover_if("requests that a replica could not identify", response.status == 401);
        self.users.push(User { last_event: "a request to a lagging replica", ..user });
    }

    /// Shows a page, and returns whether the user is still logged in.
    async fn check_user(&mut self, user: &mut User, site: &Site) -> bool {
        let script = self.in_any_task("me");
        let response = user.browser.send(site, &script).await;

        let is_known = response.body == user.name;
        if !is_known {
            self.report(format!("{:?}: a user was logged out after {}", site.adapter, user.last_event));
        }
        user.last_event = "a visit";
        is_known
    }

    /// Lets the users visit and log out.
    pub(super) async fn visit(&mut self) {
        for mut user in std::mem::take(&mut self.users) {
            if user.next_visit <= self.hour {
                let site = self.any_site(&user.browser);
                if !self.check_user(&mut user, &site).await {
                    continue;
                }
                let hours_away = self.rng.random_range(1..22);
                user.next_visit = user.last_visit.min(self.hour + hours_away);
            }

            if self.hour < user.last_visit {
                self.users.push(user);
            } else if user.logs_out {
                self.log_out(user.browser).await;
            }
        }
    }

    /// Ends a session, and keeps its cookie for later checks.
    async fn log_out(&mut self, browser: Browser) {
        let site = self.any_site(&browser);
        let script = self.in_any_task("logout");
        let response = site.send(&script, &browser.cookie).await;
        assert_eq!(response.status, 401);
        self.ended.push((browser, "a logout"));
    }

    /// Two requests renew a user's session, and the browser aborts one of them.
    pub(super) async fn abort_renewal(&mut self) {
        let Some(mut user) = self.users.pop() else { return };
        let old = user.browser.clone();

        let slow_script = self.in_any_task("auth wait=5 renew wait=100");
        let abort_after = ms(self.rng.random_range(0..30));
        let slow_site = self.any_site(&old);
        let slow_request = timeout(abort_after, slow_site.send(&slow_script, &old.cookie));

        let script = self.in_any_task("auth wait=10 renew");
        let site = self.any_site(&old);
        let (slow_result, _) = tokio::join!(biased; slow_request, user.browser.send(&site, &script));
        self.cover_if("aborted handlers", slow_result.is_err());

        // A spawned handler outlives its request.
        sleep(ms(200)).await;
        self.ended.push((old, "a renewal"));
        self.users.push(User { last_event: "an aborted renewal", ..user });
    }

    /// A thief logs in with a user's password, and renews that session while the user changes the password.
    pub(super) async fn change_password(&mut self) {
        if self.users.is_empty() {
            return;
        }
        let index = self.rng.random_range(0..self.users.len());
        let mut user = self.users.swap_remove(index);
        let site = self.any_site(&user.browser);
        if !self.check_user(&mut user, &site).await {
            return;
        }

        let mut thief = self.new_browser();
        let thief_site = self.any_site(&thief);
        thief.cookie = browser::login(&thief_site, &user.name).await;
        self.ended.push((user.browser.clone(), "a password change"));

        // The thief renews the session up to five times, until the password has changed.
        let renewal_millis = *[20, 500, 25_000].choose(&mut self.rng).unwrap();
        let change_delay = ms(self.rng.random_range(0..2 * renewal_millis));
        let renewal = self.in_any_task(&format!("auth renew wait={renewal_millis}"));
        let is_changed = Cell::new(false);
        let renewing = async {
            for _ in 0..5 {
                if is_changed.get() {
                    break;
                }
                thief.send(&thief_site, &renewal).await;
            }
        };

        // The change ends the user's other sessions. Meanwhile, the login of a second thief is in flight.
        let template =
            ["end=NAME renew user=NAME", "renew end=NAME user=NAME"].choose(&mut self.rng).unwrap();
        let change = template.replace("NAME", &user.name);
        let mut late_thief = self.new_browser();
        let late_site = self.any_site(&late_thief);
        let late_login = self.in_any_task(&format!("wait=200 renew user={}", user.name));
        let changing = async {
            sleep(change_delay).await;
            tokio::join!(biased; late_thief.send(&late_site, &late_login), user.browser.send(&site, &change));
            is_changed.set(true);
        };
        tokio::join!(biased; renewing, changing);

        self.cover("password changes", 1);
        self.ended.push((late_thief, "a password change during its login"));
        self.ended.push((thief, "a password change during its renewal"));
        self.users.push(User { last_event: "a password change", ..user });
    }

    /// Changes and renews the latest ended sessions, which a replica that is out of contact still accepts.
    pub(super) async fn use_ended(&mut self) {
        for index in self.ended.len().saturating_sub(6)..self.ended.len() {
            let (mut thief, reason) = self.ended[index].clone();
            // Concurrent renewals of one key are both valid.
            let renews = reason != "a renewal" && self.rng.random();
            let script = if renews { "auth renew" } else { "auth cart=gold" };

            let site = self.any_site(&thief);
            let script = self.in_any_task(script);
            let response = thief.send(&site, &script).await;

            let is_accepted = response.status == 200;
            self.cover_if("writes to ended sessions", is_accepted);
            if is_accepted {
                self.ended.push((thief, reason));
            }
        }
    }

    /// Checks the latest ended sessions and a sample of those that an old disk may have, on every replica.
    pub(super) async fn check_ended(&mut self) {
        let (checked, unchecked) = self.ended.split_at(self.checked);
        let max_recent = 1_000_000 / self.scale;
        let recent = &checked[checked.len().saturating_sub(max_recent)..];
        let sample: Vec<_> = recent.sample(&mut self.rng, 10).chain(unchecked).cloned().collect();
        self.checked = self.ended.len();

        for (browser, reason) in sample {
            let sites = [0, 1, 2].map(|number| self.site(number, &browser));
            let is_rejected_everywhere = browser::users(&sites, &browser.cookie).await == "- - -";
            if !is_rejected_everywhere {
                self.report(format!("{:?}: a session works after {reason}", browser.adapter));
            }
        }
    }

    /// Each bot creates a session, and returns once with its cookie.
    async fn run_bots_with_cookies(&mut self, count: usize) {
        for _ in 0..count {
            let mut bot = self.new_browser();
            for script in ["user=bot", "me"] {
                let number = self.any_replica();
                let site = self.fixed_site(number, &bot);
                bot.send(&site, script).await;
            }
        }
    }

    /// Runs one hour's crawlers, which never return their cookies, and its bots with cookies.
    pub(super) async fn run_bots(&mut self) {
        let sites = [0, 1, 2].map(|number| {
            let adapter_index = (number + self.hour) % Adapter::ALL.len();
            self.replica(number).fixed[adapter_index].clone()
        });
        let crawlers = self.draw_hourly_count(CRAWLERS_A_DAY);
        browser::crawl(&sites, crawlers).await;

        let bots = self.draw_hourly_count(BOTS_WITH_COOKIES_A_DAY);
        self.run_bots_with_cookies(bots).await;
    }

    /// A bot with cookies fills the store, while the users are idle.
    pub(super) async fn flood(&mut self) {
        self.log_in().await;

        let bots_per_round = (2 * FLOOD_A_MINUTE).div_ceil(self.scale);
        for _ in 0..24 {
            self.run_bots_with_cookies(bots_per_round).await;
            advance(&self.cluster, secs(120)).await;
        }
    }
}
