//! Signal names, as in an image's `STOPSIGNAL` and a container's `lifecycle.stopSignal`.

use nix::sys::signal::Signal;

/// The C libraries reserve the two real-time signals before this one.
const RT_MIN: i32 = 34;
const RT_MAX: i32 = 64;

/// Accepts a number, or a name in any case with or without `SIG`, such as `SIGTERM`, `quit` or `SIGRTMAX-1`.
pub fn number(text: &str) -> Option<i32> {
    let text = text.trim().to_ascii_uppercase();
    if let Ok(number) = text.parse() {
        return (1..=RT_MAX).contains(&number).then_some(number);
    }
    let name = text.strip_prefix("SIG").unwrap_or(&text);
    let offset = |sign: char, rest: &str| match rest {
        "" => Some(0),
        _ => rest.strip_prefix(sign)?.parse().ok().filter(|offset| (0..=RT_MAX - RT_MIN).contains(offset)),
    };
    match name.split_at_checked("RTMIN".len()) {
        Some(("RTMIN", rest)) => offset('+', rest).map(|offset| RT_MIN + offset),
        Some(("RTMAX", rest)) => offset('-', rest).map(|offset| RT_MAX - offset),
        _ if name == "IOT" => Some(libc::SIGABRT),
        _ if name == "CLD" => Some(libc::SIGCHLD),
        _ if name == "POLL" => Some(libc::SIGIO),
        _ => format!("SIG{name}").parse::<Signal>().ok().map(|signal| signal as i32),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_all_spellings() {
        let names = ["SIGQUIT", "term", "9", "SIGUSR1", "SIGIOT", "SIGRTMIN", "SIGRTMIN+3", "rtmax", "SIGRTMAX-1"];
        assert_eq!(names.map(number), [3, 15, 9, 10, 6, 34, 37, 64, 63].map(Some));
        for invalid in ["SIGNOPE", "0", "65", "SIGRTMIN+2147483647", "SIGRTMIN-40", "SIGRTMAX+1", "SIGRTMINX"] {
            assert_eq!(number(invalid), None, "{invalid}");
        }
    }
}
