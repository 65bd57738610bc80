//! A flag parser compatible with Go's pflag. Flags may appear anywhere, as `--name value` or `--name=value`. Short
//! flags may be combined (`-it`) or joined to their value (`-ojson`).

use std::time::Duration;

use crate::configuration::credential_plugin_policy::PluginPolicy;
use crate::error::{Result, local_error};

/// Whether a flag takes a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FlagArity {
    /// A boolean flag, which may be followed by `=false`.
    Nothing,
    Value,
    /// An optional value, given only after `=`. Holds the default.
    Optional(&'static str),
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Flag {
    pub(crate) name: &'static str,
    /// The lookup key, which differs from `name` if another flag has the same name.
    key: &'static str,
    pub(crate) short: Option<char>,
    pub(crate) takes: FlagArity,
    pub(crate) about: &'static str,
}

pub(crate) const fn switch(name: &'static str, about: &'static str) -> Flag {
    Flag { name, key: name, short: None, takes: FlagArity::Nothing, about }
}

pub(crate) const fn value(name: &'static str, about: &'static str) -> Flag {
    Flag { name, key: name, short: None, takes: FlagArity::Value, about }
}

pub(crate) const fn optional_value(name: &'static str, otherwise: &'static str, about: &'static str) -> Flag {
    Flag { name, key: name, short: None, takes: FlagArity::Optional(otherwise), about }
}

impl Flag {
    pub(crate) const fn with_short(self, short: char) -> Flag {
        Flag { short: Some(short), ..self }
    }

    pub(crate) const fn with_key(self, key: &'static str) -> Flag {
        Flag { key, ..self }
    }

    fn shown(&self) -> String {
        let short = self.short.map(|short| format!("-{short}, ")).unwrap_or_default();
        format!("{short}--{}", self.name)
    }
}

/// Parses a boolean like Go's `strconv.ParseBool`.
pub(crate) fn boolean(text: &str) -> Result<bool, String> {
    objects::boolean::parse(text).ok_or_else(|| format!("strconv.ParseBool: parsing {text:?}: invalid syntax"))
}

/// The positional arguments and flags of a command line.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Args {
    pub(crate) words: Vec<String>,
    /// The number of positional arguments before `--`, if present.
    pub(crate) dash: Option<usize>,
    /// The whole command line, for `--record`.
    pub(crate) command: String,
    /// The credential plugins that may be run.
    pub(crate) plugin_policy: PluginPolicy,
    given: Vec<(&'static str, String)>,
}

/// Parses the arguments. Errors use kubectl's wording.
pub(crate) fn parse(flags: &[Flag], args: &[String]) -> Result<Args, String> {
    let mut parsed = Args::default();
    let mut rest = args.iter();
    while let Some(arg) = rest.next() {
        if arg == "--" {
            parsed.dash = Some(parsed.words.len());
            parsed.words.extend(rest.cloned());
            break;
        } else if let Some(long) = arg.strip_prefix("--") {
            parsed.long(flags, long, &mut rest)?;
        } else if arg.len() > 1 && arg.starts_with('-') {
            parsed.short(flags, &arg[1..], &mut rest)?;
        } else {
            parsed.words.push(arg.clone());
        }
    }
    Ok(parsed)
}

impl Args {
    fn long<'a>(
        &mut self,
        flags: &[Flag],
        arg: &str,
        rest: &mut impl Iterator<Item = &'a String>,
    ) -> Result<(), String> {
        let (name, given) = arg.split_once('=').map_or((arg, None), |(name, value)| (name, Some(value.to_owned())));
        let flag = flags.iter().find(|flag| flag.name == name).ok_or_else(|| format!("unknown flag: --{name}"))?;
        let value = match (given, flag.takes) {
            (Some(given), _) => given,
            (None, FlagArity::Nothing) => "true".to_owned(),
            (None, FlagArity::Optional(otherwise)) => otherwise.to_owned(),
            (None, FlagArity::Value) => {
                rest.next().cloned().ok_or_else(|| format!("flag needs an argument: --{name}"))?
            }
        };
        self.set_flag(flag, value)
    }

    fn set_flag(&mut self, flag: &Flag, value: String) -> Result<(), String> {
        if flag.takes == FlagArity::Nothing {
            let wrong = |error| format!("invalid argument {value:?} for \"{}\" flag: {error}", flag.shown());
            boolean(&value).map_err(wrong)?;
        }
        self.given.push((flag.key, value));
        Ok(())
    }

    fn short<'a>(
        &mut self,
        flags: &[Flag],
        letters: &str,
        rest: &mut impl Iterator<Item = &'a String>,
    ) -> Result<(), String> {
        for (at, letter) in letters.char_indices() {
            let unknown = || format!("unknown shorthand flag: '{letter}' in -{letters}");
            let flag = flags.iter().find(|flag| flag.short == Some(letter)).ok_or_else(unknown)?;
            let after = &letters[at + letter.len_utf8()..];
            let value = match (after.strip_prefix('='), flag.takes) {
                (Some(value), _) => value.to_owned(),
                (None, FlagArity::Nothing | FlagArity::Optional(_)) => {
                    let value = if let FlagArity::Optional(otherwise) = flag.takes { otherwise } else { "true" };
                    self.given.push((flag.key, value.to_owned()));
                    continue;
                }
                (None, FlagArity::Value) if !after.is_empty() => after.to_owned(),
                (None, FlagArity::Value) => {
                    rest.next().cloned().ok_or_else(|| format!("flag needs an argument: '{letter}' in -{letters}"))?
                }
            };
            self.set_flag(flag, value)?;
            break;
        }
        Ok(())
    }

    /// A flag's value. The last occurrence wins.
    pub(crate) fn text(&self, name: &str) -> Option<&str> {
        self.given.iter().rev().find(|(given, _)| *given == name).map(|(_, value)| value.as_str())
    }

    /// Like [`Args::text`], but treats a blank value, such as an unset shell variable, as absent.
    pub(crate) fn non_empty(&self, name: &str) -> Option<&str> {
        self.text(name).filter(|value| !value.trim().is_empty())
    }

    /// All values of a flag that may be repeated.
    pub(crate) fn all(&self, name: &str) -> Vec<&str> {
        self.given.iter().filter(|(given, _)| *given == name).map(|(_, value)| value.as_str()).collect()
    }

    /// Like [`Args::all`], but also splits values at commas.
    pub(crate) fn listed(&self, name: &str) -> Vec<&str> {
        self.all(name).into_iter().flat_map(|value| value.split(',')).filter(|value| !value.is_empty()).collect()
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        self.text(name).is_some()
    }

    /// A boolean flag that defaults to false.
    pub(crate) fn on(&self, name: &str) -> bool {
        self.on_or(name, false)
    }

    pub(crate) fn on_or(&self, name: &str, otherwise: bool) -> bool {
        self.text(name).and_then(|value| boolean(value).ok()).unwrap_or(otherwise)
    }

    pub(crate) fn number(&self, name: &str) -> Result<Option<i64>> {
        let wrong = |value: &str| {
            let why = format!("strconv.ParseInt: parsing {value:?}: invalid syntax");
            local_error(format!("invalid argument {value:?} for \"--{name}\" flag: {why}"))
        };
        self.text(name).map(|value| value.parse().map_err(|_| wrong(value))).transpose()
    }

    /// A duration such as `30s`, or a number of seconds. Returns `None` if it is absent or zero.
    pub(crate) fn duration(&self, name: &str) -> Result<Option<Duration>> {
        let Some(value) = self.text(name) else { return Ok(None) };
        if let Ok(seconds) = value.parse::<u64>() {
            return Ok((seconds > 0).then(|| Duration::from_secs(seconds)));
        }
        let span = objects::duration::parse(value)
            .map_err(|error| local_error(format!("invalid argument \"{value}\" for \"--{name}\" flag: {error}")))?;
        // A negative duration means one week, which is effectively unlimited.
        let span = if span.is_negative() { Duration::from_secs(7 * 24 * 3600) } else { span.unsigned_abs() };
        Ok((!span.is_zero()).then_some(span))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FLAGS: &[Flag] = &[
        value("namespace", "").with_short('n'),
        value("output", "").with_short('o'),
        switch("stdin", "").with_short('i'),
        switch("tty", "").with_short('t'),
        switch("wait", ""),
        optional_value("dry-run", "unchanged", ""),
        value("timeout", ""),
    ];

    fn read(line: &str) -> Result<Args, String> {
        parse(FLAGS, &line.split(' ').map(str::to_owned).collect::<Vec<_>>())
    }

    #[test]
    fn parses_flags_in_any_position() {
        for line in
            ["pods -n a -o json x", "pods x --namespace=a -ojson", "-n=a pods --output json x", "-na pods -o=json x"]
        {
            let args = read(line).unwrap();
            assert_eq!((args.text("namespace"), args.text("output")), (Some("a"), Some("json")), "{line}");
            assert_eq!(args.words, ["pods", "x"], "{line}");
        }
    }

    #[test]
    fn boolean_flags_combine_and_accept_false() {
        let args = read("x -it --wait=false --dry-run -- sh -c ls").unwrap();
        assert!(args.on("stdin") && args.on("tty") && !args.on("wait") && !args.on_or("wait", true));
        assert_eq!(args.text("dry-run"), Some("unchanged"));
        assert_eq!((args.dash, args.words.len()), (Some(1), 4));
    }

    #[test]
    fn errors_match_upstream() {
        assert_eq!(read("--nope").unwrap_err(), "unknown flag: --nope");
        assert_eq!(read("-ix").unwrap_err(), "unknown shorthand flag: 'x' in -ix");
        assert_eq!(read("pods -n").unwrap_err(), "flag needs an argument: 'n' in -n");
        let why = "strconv.ParseBool: parsing \"yes\": invalid syntax";
        assert_eq!(read("--wait=yes").unwrap_err(), format!("invalid argument \"yes\" for \"--wait\" flag: {why}"));
        assert_eq!(read("-i=yes").unwrap_err(), format!("invalid argument \"yes\" for \"-i, --stdin\" flag: {why}"));
    }

    #[test]
    fn durations_accept_seconds_or_units() {
        let span = |value: &str| read(&format!("--timeout={value}")).unwrap().duration("timeout");
        assert_eq!(span("30").unwrap(), Some(Duration::from_secs(30)));
        assert_eq!(span("1m30s").unwrap(), Some(Duration::from_secs(90)));
        assert_eq!(span("0s").unwrap(), None);
        assert!(span("soon").is_err());
    }
}
