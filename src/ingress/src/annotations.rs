//! The annotations of ingress-nginx that people have in their charts, as options of the proxy. Pure.
//!
//! One that keeps people out and cannot be followed closes the door: what was protected must not be open here.

mod aliases;
mod inquiry;
mod limits;
mod pages;
mod snippet;

use std::collections::BTreeMap;

use ipnet::IpNet;
use proxy::{Affinity, Canary, Cors, Demand, NOBODY, Options, Protocol, Redirect, SignIn, has_known_variables};

pub(super) use self::aliases::{aliases, counterpart, hosts_beside};
pub(super) use self::inquiry::Asked;
pub(super) use self::pages::ErrorPages;
use self::pages::Pages;
use super::budgets::Budget;

pub(super) const PREFIX: &str = "nginx.ingress.kubernetes.io/";
const TRAEFIK: &str = "traefik.ingress.kubernetes.io/";
/// Names of Middlewares.
pub(super) const MIDDLEWARES: &str = "traefik.ingress.kubernetes.io/router.middlewares";
/// The name of a TLSOption.
pub(super) const TLS_OPTIONS: &str = "traefik.ingress.kubernetes.io/router.tls.options";
const ENTRY_POINTS: &str = "traefik.ingress.kubernetes.io/router.entrypoints";
const BY_TLS: &str = "traefik.ingress.kubernetes.io/router.tls";
/// They keep people out, or say who they are: where one cannot be followed, nobody gets in.
const GUARDS: [&str; 8] = [
    "configuration-snippet",
    "server-snippet",
    "auth-url",
    "auth-response-headers",
    "auth-tls-match-cn",
    "denylist-source-range",
    "whitelist-source-range",
    "allowlist-source-range",
];
/// They say how nginx does something, and nothing that clients notice; or what is so in any case, as that a redirect keeps the
/// path's last slash.
const NEEDLESS: [&str; 9] = [
    "preserve-trailing-slash",
    "proxy-buffering",
    "proxy-buffer-size",
    "proxy-buffers-number",
    "proxy-request-buffering",
    "proxy-http-version",
    "proxy-max-temp-file-size",
    "client-body-buffer-size",
    "service-upstream",
];

/// What the annotations of an Ingress ask for.
#[derive(Debug)]
pub(super) struct Wishes {
    pub(super) options: Options,
    pub(super) use_regex: bool,
    /// To TLS, where a host has it.
    pub(super) redirect: bool,
    pub(super) force_redirect: bool,
    /// Whether requests have to come by TLS, or must not; none: either way.
    pub(super) secure: Option<bool>,
    pub(super) protocol: Option<Protocol>,
    pub(super) canary: Option<Canary>,
    /// The Secret with names and passwords.
    pub(super) passwords: Option<String>,
    /// The namespace of that Secret, where it is not the Ingress' own.
    pub(super) home: Option<String>,
    pub(super) clients: Option<ShownByClients>,
    /// Who decides on each request.
    pub(super) asked: Option<Asked>,
    pub(super) pages: Pages,
    /// What stands in for backends without pods, in the proxy's table.
    pub(super) fallback: Option<(String, Protocol)>,
    /// Pods end the TLS.
    pub(super) passthrough: bool,
    /// Names of annotations that mean nothing here.
    pub(super) unknown: Vec<String>,
    /// What is wrong with others.
    pub(super) wrong: Vec<String>,
}

/// Certificates that clients are asked for.
#[derive(Debug)]
pub(super) struct ShownByClients {
    /// With the authorities' certificates.
    pub(super) secret: String,
    pub(super) demand: Demand,
    pub(super) depth: usize,
    pub(super) passed: bool,
    /// An expression for the subjects of certificates.
    pub(super) subject: Option<String>,
}

/// What only counts together with another annotation.
struct Parts {
    cors: Cors,
    with_cors: bool,
    affinity: Affinity,
    with_affinity: bool,
    canary: Canary,
    is_canary: bool,
    sign_in: SignIn,
    with_sign_in: bool,
    authorities: Option<String>,
    /// None: clients are not asked.
    demand: Option<Demand>,
    is_demanded: bool,
    depth: usize,
    passed: bool,
    subject: Option<String>,
    permanent: u16,
    temporal: u16,
    moved: Option<String>,
    inquiry: inquiry::Parts,
    limits: limits::Parts,
    pages: Pages,
}

impl Default for Parts {
    fn default() -> Self {
        let cors = Cors {
            origins: vec!["*".to_owned()],
            methods: "GET, PUT, POST, DELETE, PATCH, OPTIONS".to_owned(),
            headers: "DNT,Keep-Alive,User-Agent,X-Requested-With,If-Modified-Since,Cache-Control,Content-Type,Range,\
                      Authorization"
                .to_owned(),
            expose: None,
            credentials: true,
            max_age: 1_728_000,
        };
        Self {
            cors,
            with_cors: false,
            affinity: Affinity { cookie: "INGRESSCOOKIE".to_owned(), path: "/".to_owned(), max_age: None },
            with_affinity: false,
            canary: Canary { total: 100, ..Canary::default() },
            is_canary: false,
            sign_in: SignIn { realm: "Authentication Required".to_owned(), users: Vec::new(), told: None },
            with_sign_in: false,
            authorities: None,
            demand: Some(Demand::Answer),
            is_demanded: false,
            depth: 1,
            passed: false,
            subject: None,
            permanent: 301,
            temporal: 302,
            moved: None,
            inquiry: inquiry::Parts::default(),
            limits: limits::Parts::default(),
            pages: Pages::default(),
        }
    }
}

enum Outcome {
    Taken,
    Wrong,
    Unknown,
}

/// Puts a value where it belongs, if there is one.
fn put<T>(place: &mut T, value: Option<T>) -> Outcome {
    match value {
        Some(value) => {
            *place = value;
            Outcome::Taken
        }
        None => Outcome::Wrong,
    }
}

impl Wishes {
    pub(super) fn read(annotations: Option<&BTreeMap<String, String>>, budget: Budget<'_>) -> Self {
        let mut wishes = Self {
            options: Options::default(),
            use_regex: false,
            redirect: true,
            force_redirect: false,
            secure: None,
            protocol: None,
            canary: None,
            passwords: None,
            home: None,
            clients: None,
            asked: None,
            pages: Pages::default(),
            fallback: None,
            passthrough: false,
            unknown: Vec::new(),
            wrong: Vec::new(),
        };
        let (mut parts, mut is_shut) = (Parts::default(), false);
        for (key, value) in annotations.into_iter().flatten() {
            let Some(name) = key.strip_prefix(PREFIX) else {
                wishes.enter(key, value.trim());
                continue;
            };
            let outcome = match wishes.take(&mut parts, name, value.trim(), budget) {
                Outcome::Unknown => parts.take(name, value.trim(), budget),
                known => known,
            };
            match outcome {
                Outcome::Taken => {}
                Outcome::Wrong | Outcome::Unknown if GUARDS.contains(&name) => {
                    is_shut = true;
                    wishes.wrong.push(format!("{key}: {value:.99} cannot be followed, so nobody is let in"));
                }
                Outcome::Wrong => wishes.wrong.push(format!("{key}: {value:?}")),
                Outcome::Unknown => wishes.unknown.push(key.clone()),
            }
        }
        wishes.join(parts);
        if is_shut {
            // After all others: a list of addresses does not open it again.
            wishes.shut();
        }
        wishes
    }

    /// Whether somebody may be kept out.
    pub(super) fn is_guarding(&self) -> bool {
        self.options.is_guarding()
    }

    /// Nobody is let in.
    pub(super) fn shut(&mut self) {
        self.options.allow = vec![NOBODY];
    }

    /// Traefik's annotations. What it serves by TLS alone must not go in the clear here.
    fn enter(&mut self, key: &str, value: &str) {
        match (key, value) {
            // Whoever knows these kinds reads them.
            (MIDDLEWARES | TLS_OPTIONS, _) => {}
            (ENTRY_POINTS, "websecure") | (BY_TLS, "true") => self.force_redirect = true,
            // Another Ingress may have the same path by TLS, and a password for it.
            (ENTRY_POINTS, "web") => (self.secure, self.redirect) = (Some(false), false),
            // So it is in any case.
            (ENTRY_POINTS, "web,websecure") | (BY_TLS, "false") => {}
            _ => self.unknown.extend(key.starts_with(TRAEFIK).then(|| key.to_owned())),
        }
    }

    fn take(&mut self, parts: &mut Parts, name: &str, value: &str, budget: Budget<'_>) -> Outcome {
        let options = &mut self.options;
        match name {
            "rewrite-target" => put(&mut options.rewrite, Some(Some(value.to_owned()))),
            "use-regex" => put(&mut self.use_regex, yes_or_no(value)),
            "ssl-redirect" => put(&mut self.redirect, yes_or_no(value)),
            "force-ssl-redirect" => put(&mut self.force_redirect, yes_or_no(value)),
            "app-root" => put(&mut options.app_root, value.starts_with('/').then(|| Some(value.to_owned()))),
            "permanent-redirect" => put(&mut parts.moved, Some(Some(value.to_owned()))),
            "permanent-redirect-code" => put(&mut parts.permanent, value.parse().ok().filter(|code| *code / 100 == 3)),
            "temporal-redirect-code" => put(&mut parts.temporal, value.parse().ok().filter(|code| *code / 100 == 3)),
            "temporal-redirect" => {
                put(&mut options.redirect, Some(Some(Redirect { to: value.to_owned(), status: 302 })))
            }
            "proxy-body-size" => put(&mut options.max_body, size(value)),
            "proxy-connect-timeout" => put(&mut options.connect_timeout, seconds(value)),
            "proxy-read-timeout" => put(&mut options.read_timeout, seconds(value)),
            // What is sent shows as signs of life of the reading side.
            "proxy-send-timeout" => put(&mut 0, seconds(value)),
            "backend-protocol" => put(&mut self.protocol, protocol(value).map(Some)),
            "auth-secret" => put(&mut self.passwords, Some(Some(value.to_owned()))),
            "whitelist-source-range" | "allowlist-source-range" => put(&mut options.allow, ranges(value)),
            "denylist-source-range" => put(&mut options.deny, ranges(value)),
            "upstream-vhost" => put(&mut options.host, is_host(value).then(|| Some(value.to_owned()))),
            "x-forwarded-prefix" => {
                options.request_headers.set.push(("X-Forwarded-Prefix".to_owned(), value.to_owned()));
                Outcome::Taken
            }
            "ssl-passthrough" => put(&mut self.passthrough, yes_or_no(value)),
            "configuration-snippet" | "server-snippet" => {
                let left = snippet::follow(options, value, budget);
                let named = left.iter().flatten().map(|directive| format!("{directive:.99} in {PREFIX}{name}"));
                self.unknown.extend(named);
                put(&mut (), left.is_some().then_some(()))
            }
            // What they say is read by whoever looks for hosts.
            "server-alias" => put(&mut (), aliases::are_served(value).then_some(())),
            "from-to-www-redirect" => put(&mut false, yes_or_no(value)),
            // And this by what counts for all Ingresses.
            "enable-global-auth" => put(&mut false, yes_or_no(value)),
            _ if NEEDLESS.contains(&name) => Outcome::Taken,
            _ => Outcome::Unknown,
        }
    }

    fn join(&mut self, parts: Parts) {
        let options = &mut self.options;
        options.cors = parts.with_cors.then_some(parts.cors);
        options.affinity = parts.with_affinity.then_some(parts.affinity);
        options.sign_in = parts.with_sign_in.then_some(parts.sign_in);
        if options.sign_in.is_some() {
            // The password was for this door.
            options.request_headers.remove.push("Authorization".to_owned());
        }
        let moved = parts.moved.map(|to| Redirect { to, status: parts.permanent });
        options.redirect = moved.or(options.redirect.take().map(|one| Redirect { status: parts.temporal, ..one }));
        if let Some(Redirect { to, .. }) = options.redirect.as_ref().filter(|one| !has_known_variables(&one.to)) {
            let message = "has a variable that rk does not know, or too many: clients are sent there as it stands";
            self.wrong.push(format!("the redirect to {to:.99} {message}"));
        }
        // An answer that is read piece by piece may take its time, unless somebody has said how long.
        if options.read_timeout != Options::default().read_timeout {
            options.idle_timeout = options.read_timeout;
        }
        self.canary = parts.is_canary.then_some(parts.canary);
        parts.limits.join(options);
        (self.asked, self.pages) = (parts.inquiry.join(), parts.pages);
        let (depth, passed, subject) = (parts.depth, parts.passed, parts.subject);
        match (parts.authorities, parts.demand) {
            (Some(secret), Some(demand)) => {
                self.clients = Some(ShownByClients { secret, demand, depth, passed, subject });
            }
            (None, Some(_)) if parts.is_demanded => {
                let message = "auth-tls-verify-client and auth-tls-match-cn take auth-tls-secret, so nobody is let in";
                self.wrong.push(format!("{PREFIX}{message}"));
                self.shut();
            }
            _ => {}
        }
    }
}

impl Parts {
    fn take(&mut self, name: &str, value: &str, budget: Budget<'_>) -> Outcome {
        let text = || Some(value.to_owned());
        match name {
            "enable-cors" => put(&mut self.with_cors, yes_or_no(value)),
            "cors-allow-origin" => put(&mut self.cors.origins, Some(list(value).map(str::to_owned).collect())),
            "cors-allow-methods" => put(&mut self.cors.methods, text()),
            "cors-allow-headers" => put(&mut self.cors.headers, text()),
            "cors-expose-headers" => put(&mut self.cors.expose, Some(text())),
            "cors-allow-credentials" => put(&mut self.cors.credentials, yes_or_no(value)),
            "cors-max-age" => put(&mut self.cors.max_age, value.parse().ok()),
            "affinity" => put(&mut self.with_affinity, (value == "cookie").then_some(true)),
            "affinity-mode" => Outcome::Taken,
            "session-cookie-name" => put(&mut self.affinity.cookie, text().filter(|name| is_token(name))),
            "session-cookie-path" => put(&mut self.affinity.path, text().filter(|path| !path.contains(';'))),
            "session-cookie-max-age" | "session-cookie-expires" => {
                put(&mut self.affinity.max_age, value.parse().ok().map(Some))
            }
            "canary" => put(&mut self.is_canary, yes_or_no(value)),
            "canary-by-header" => put(&mut self.canary.header, text().filter(|name| is_token(name)).map(Some)),
            "canary-by-header-value" => put(&mut self.canary.value, Some(text())),
            "canary-by-cookie" => put(&mut self.canary.cookie, Some(text())),
            "canary-weight" => put(&mut self.canary.weight, value.parse().ok()),
            "canary-weight-total" => put(&mut self.canary.total, value.parse().ok().filter(|total| *total > 0)),
            "auth-type" => {
                // Without names and passwords nobody gets in: right for a kind that is not known, too.
                self.with_sign_in = true;
                put(&mut (), (value == "basic").then_some(()))
            }
            "auth-secret-type" => put(&mut (), (value == "auth-file").then_some(())),
            "auth-realm" => put(&mut self.sign_in.realm, text()),
            "auth-tls-secret" => put(&mut self.authorities, Some(text())),
            "auth-tls-verify-client" => {
                // What cannot be understood asks for a valid one.
                self.is_demanded = true;
                put(&mut self.demand, demand(value))
            }
            "auth-tls-verify-depth" => put(&mut self.depth, value.parse().ok().filter(|depth| *depth > 0)),
            "auth-tls-pass-certificate-to-upstream" => put(&mut self.passed, yes_or_no(value)),
            "auth-tls-match-cn" => {
                self.is_demanded = true;
                let is_usable = value.starts_with("CN=") && budget.check(value).is_ok();
                put(&mut self.subject, is_usable.then(text))
            }
            _ => match self.inquiry.take(name, value) {
                Outcome::Unknown => match self.limits.take(name, value) {
                    Outcome::Unknown => self.pages.take(name, value),
                    known => known,
                },
                known => known,
            },
        }
    }
}

fn yes_or_no(value: &str) -> Option<bool> {
    value.to_ascii_lowercase().parse().ok()
}

fn list(value: &str) -> impl Iterator<Item = &str> {
    value.split(',').map(str::trim).filter(|item| !item.is_empty())
}

/// Of headers and cookies.
pub(super) fn is_token(name: &str) -> bool {
    !name.is_empty() && name.chars().all(|char| char.is_ascii_alphanumeric() || "-_.".contains(char))
}

/// With a port, or without.
fn is_host(text: &str) -> bool {
    !text.is_empty() && text.chars().all(|char| char.is_ascii_alphanumeric() || "-_.:[]".contains(char))
}

/// `60`, and `60s` as nginx has it.
fn seconds(value: &str) -> Option<u32> {
    value.strip_suffix('s').unwrap_or(value).parse().ok().filter(|count| *count > 0)
}

/// `8m` and the like; 0 is no limit.
fn size(value: &str) -> Option<Option<u64>> {
    let digits = value.trim_end_matches(|char: char| char.is_ascii_alphabetic());
    let unit = match value[digits.len()..].to_ascii_lowercase().as_str() {
        "" => 1,
        "k" => 1 << 10,
        "m" => 1 << 20,
        "g" => 1 << 30,
        _ => return None,
    };
    let bytes = digits.parse::<u64>().ok()?.checked_mul(unit)?;
    Some((bytes > 0).then_some(bytes))
}

fn protocol(value: &str) -> Option<Protocol> {
    match value.to_ascii_uppercase().as_str() {
        "HTTP" | "AUTO_HTTP" => Some(Protocol::Http),
        "HTTPS" => Some(Protocol::Https),
        "GRPC" | "H2C" => Some(Protocol::H2c),
        "GRPCS" => Some(Protocol::H2),
        _ => None,
    }
}

/// Whose certificates are wanted; none: nobody's.
fn demand(value: &str) -> Option<Option<Demand>> {
    match value {
        "on" => Some(Some(Demand::Answer)),
        "off" => Some(None),
        "optional" => Some(Some(Demand::Optional)),
        "optional_no_ca" => Some(Some(Demand::AnyAuthority)),
        _ => None,
    }
}

pub(super) fn ranges(value: &str) -> Option<Vec<IpNet>> {
    let range =
        |text: &str| text.parse::<IpNet>().ok().or_else(|| Some(IpNet::from(text.parse::<std::net::IpAddr>().ok()?)));
    let all: Vec<IpNet> = list(value).map(range).collect::<Option<_>>()?;
    (!all.is_empty()).then_some(all)
}

/// The addresses that an annotation lists.
pub(super) fn addresses(annotations: Option<&BTreeMap<String, String>>, name: &str) -> Vec<IpNet> {
    annotations.and_then(|all| all.get(name)).and_then(|value| ranges(value)).unwrap_or_default()
}

#[cfg(test)]
#[path = "annotations_tests.rs"]
mod tests;
