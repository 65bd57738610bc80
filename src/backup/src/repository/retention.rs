//! Decides which backups of a cluster to keep. Complete and partial backups are counted separately, so a partial
//! backup never displaces a complete one. Partial backups expire once a newer backup is complete.

use super::catalog::Backup;
use jiff::tz::TimeZone;
use std::collections::HashSet;
use std::str::FromStr;

/// The name of each rule, and the format of the period from which it keeps the newest backup.
const RULES: [(&str, Option<&str>); 6] = [
    ("last", None),
    ("hourly", Some("%F %H")),
    ("daily", Some("%F")),
    ("weekly", Some("%G %V")),
    ("monthly", Some("%Y %m")),
    ("yearly", Some("%Y")),
];

/// A retention policy, such as `7` or `last=3,daily=7,monthly=12`. It keeps at least one backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retention([usize; RULES.len()]);

impl FromStr for Retention {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const EXPECTED: &str = "expected a number of at least 1, or rules such as last=3,daily=7,weekly=4; the rules \
                                are last, hourly, daily, weekly, monthly and yearly";
        let mut counts = [0; RULES.len()];
        for rule in text.split(',') {
            let (name, count) = rule.split_once('=').unwrap_or(("last", rule));
            let position = RULES.iter().position(|rule| rule.0 == name.trim()).ok_or(EXPECTED)?;
            counts[position] = count.trim().parse().map_err(|_| EXPECTED)?;
        }
        if counts.iter().all(|count| *count == 0) { Err(EXPECTED) } else { Ok(Self(counts)) }
    }
}

impl std::fmt::Display for Retention {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let rules = RULES.iter().zip(self.0).filter(|(_, count)| *count > 0);
        f.write_str(&rules.map(|((name, _), count)| format!("{name}={count}")).collect::<Vec<_>>().join(","))
    }
}

impl Retention {
    /// The backups of `cluster` to delete. `backups` is sorted newest first.
    pub(super) fn expired(&self, backups: &[Backup], cluster: &str, zone: &TimeZone) -> Vec<Backup> {
        let own = || backups.iter().filter(|backup| backup.cluster == cluster);
        let mut kept = self.kept(&mut own().filter(|backup| !backup.partial), zone);
        kept.extend(self.kept(&mut own().take_while(|backup| backup.partial), zone));
        own().filter(|backup| !kept.contains(&backup.id)).cloned().collect()
    }

    /// The IDs of the backups that a rule keeps.
    fn kept(&self, backups: &mut dyn Iterator<Item = &Backup>, zone: &TimeZone) -> HashSet<String> {
        let (mut left, mut periods, mut kept) = (self.0, [const { String::new() }; RULES.len()], HashSet::new());
        for backup in backups {
            let time = backup.time.to_zoned(zone.clone());
            for (((_, format), left), previous) in RULES.iter().zip(&mut left).zip(&mut periods) {
                let period = format.map_or_else(|| backup.id.clone(), |format| time.strftime(format).to_string());
                if *left > 0 && period != *previous {
                    (*left, *previous) = (*left - 1, period);
                    kept.insert(backup.id.clone());
                }
            }
        }
        kept
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the kept backups. Each is a time in 2026, followed by `p` if it is partial or `o` for another cluster.
    fn kept(policy: &str, backups: &str) -> String {
        let backup = |id: &str| Backup {
            id: id.to_owned(),
            time: format!("2026-{}:00Z", &id[..8]).parse().unwrap(),
            cluster: if id.ends_with('o') { "other" } else { "own" }.to_owned(),
            partial: id.ends_with('p'),
            ..Backup::default()
        };
        let all: Vec<_> = backups.split(' ').map(backup).collect();
        let expired = policy.parse::<Retention>().unwrap().expired(&all, "own", &TimeZone::UTC);
        backups.split(' ').filter(|id| expired.iter().all(|backup| backup.id != *id)).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn keeps_the_newest_backup_of_each_period() {
        let backups = "03-10T12 03-10T06 03-09T12 03-08T12 03-07T12 02-20T12 02-10T12 01-05T12";
        assert_eq!(kept("2", backups), "03-10T12 03-10T06");
        assert_eq!(kept("daily=2", backups), "03-10T12 03-09T12");
        assert_eq!(kept("weekly=2", backups), "03-10T12 03-08T12");
        assert_eq!(kept("last=2, monthly=9", backups), "03-10T12 03-10T06 02-20T12 01-05T12");
    }

    #[test]
    fn partial_backups_never_displace_the_last_complete_one() {
        let backups = "03-09T00p 03-08T00p 03-07T00p 03-06T00p 03-05T00 03-04T00p 03-03T00";
        assert_eq!(kept("1", backups), "03-09T00p 03-05T00");
        assert_eq!(kept("daily=3", backups), "03-09T00p 03-08T00p 03-07T00p 03-05T00 03-03T00");
    }

    #[test]
    fn ignores_other_clusters() {
        assert_eq!(kept("1", "03-09T00o 03-08T00 03-07T00o 03-06T00"), "03-09T00o 03-08T00 03-07T00o");
    }

    #[test]
    fn rejects_policies_that_keep_nothing() {
        for text in ["", "0", "-1", "daily=0", "daily", "often=3", "7,"] {
            assert!(text.parse::<Retention>().is_err(), "{text}");
        }
        assert_eq!("weekly=4,3".parse::<Retention>().unwrap().to_string(), "last=3,weekly=4");
    }
}
