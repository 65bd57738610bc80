//! The kubelet's eviction settings. A valid setting that rk does not enforce is accepted with a warning.

use anyhow::{Context, bail, ensure};
use node::{EvictionThreshold, EvictionThresholds, PressureSignal};

/// Signals that the kubelet accepts, but that rk does not monitor separately.
const IGNORED_SIGNALS: [&str; 3] = ["allocatableMemory.available", "containerfs.available", "containerfs.inodesFree"];

#[derive(Debug, Default)]
pub(crate) struct EvictionSettings {
    /// `None` without `eviction-hard`.
    hard: Option<Vec<(String, EvictionThreshold)>>,
    pub(super) merges_defaults: Option<bool>,
    ignored_flags: Vec<String>,
}

impl EvictionSettings {
    pub(super) fn add_hard(&mut self, list: &str) -> anyhow::Result<()> {
        self.hard.get_or_insert_default().extend(parse_list(list)?);
        Ok(())
    }

    /// Records a flag that has no effect, unless its value requests nothing.
    pub(super) fn ignore(&mut self, name: &str, value: &str) {
        if !matches!(value, "" | "0") {
            self.ignored_flags.push(name.to_owned());
        }
    }

    /// The thresholds that replace the node's defaults.
    pub(crate) fn thresholds(&self) -> EvictionThresholds {
        let mut thresholds = EvictionThresholds::default();
        let Some(hard) = &self.hard else { return thresholds };

        // Unlike the kubelet, released versions of rk keep the defaults of the signals that a list omits.
        if !self.merges_defaults.unwrap_or(!hard.is_empty()) {
            thresholds.0.extend(PressureSignal::ALL.map(|signal| (signal, EvictionThreshold::DISABLED)));
        }
        thresholds.0.extend(hard.iter().filter_map(|(name, threshold)| Some((signal_named(name)?, *threshold))));
        thresholds
    }

    /// Describes where rk does not do what the kubelet does with these settings.
    pub(crate) fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for name in &self.ignored_flags {
            warnings.push(format!("{name} has no effect; only the thresholds of eviction-hard apply"));
        }

        for (name, _) in self.hard.iter().flatten().filter(|(_, value)| *value != EvictionThreshold::DISABLED) {
            match signal_named(name) {
                None => warnings.push(format!("{name} has no effect; use the memory, nodefs and imagefs signals")),
                Some(PressureSignal::Pids) => warnings.push(format!("{name} sets PIDPressure, but evicts no pod")),
                Some(_) => {}
            }
        }

        // These two are usually one disk, so the default of one can defeat a lower threshold of the other.
        let thresholds = self.thresholds().0;
        let disks = [PressureSignal::NodeFs, PressureSignal::ImageFs];
        let omitted: Vec<_> = disks.into_iter().filter(|signal| !thresholds.contains_key(signal)).collect();
        if let ([signal], None) = (omitted.as_slice(), self.merges_defaults) {
            warnings.push(format!("{} keeps its default; add it to eviction-hard to change it", signal.name()));
        }
        warnings
    }
}

fn signal_named(name: &str) -> Option<PressureSignal> {
    PressureSignal::ALL.into_iter().find(|signal| signal.name() == name)
}

/// Parses thresholds such as `memory.available<100Mi,nodefs.available<5%`.
fn parse_list(list: &str) -> anyhow::Result<Vec<(String, EvictionThreshold)>> {
    let mut thresholds = Vec::new();
    for entry in list.split(',').map(str::trim).filter(|entry| !entry.is_empty()) {
        let Some((name, value)) = entry.split_once('<') else {
            bail!("{entry:?} must look like memory.available<100Mi");
        };

        let name = name.trim();
        let signal = signal_named(name);
        ensure!(
            signal.is_some() || IGNORED_SIGNALS.contains(&name),
            "unsupported eviction signal {name}: use one of {}",
            PressureSignal::ALL.map(PressureSignal::name).join(", ")
        );
        thresholds.push((name.to_owned(), parse_value(signal, value.trim())?));
    }
    Ok(thresholds)
}

fn parse_value(signal: Option<PressureSignal>, text: &str) -> anyhow::Result<EvictionThreshold> {
    if text == "100%" {
        return Ok(EvictionThreshold::DISABLED);
    }

    if text.ends_with('%') {
        let percent = text.trim_end_matches('%').parse::<f64>().ok().filter(|value| (0.0..=100.0).contains(value));
        let percent = percent.with_context(|| format!("{text:?} must be a percentage from 0% to 100%"))?;
        return Ok(EvictionThreshold::Percent(percent));
    }

    // Released versions of rk read a small number as a percentage for these signals.
    if matches!(signal, Some(PressureSignal::NodeFs | PressureSignal::ImageFs | PressureSignal::NodeFsInodes))
        && let Ok(percent @ 0..100) = text.parse::<u8>()
    {
        return Ok(EvictionThreshold::Percent(percent.into()));
    }

    super::bytes(text).map(EvictionThreshold::Quantity)
}

#[cfg(test)]
mod tests {
    use super::*;
    use EvictionThreshold::{Percent, Quantity};

    fn settings(arguments: &[&str]) -> EvictionSettings {
        let arguments: Vec<_> = arguments.iter().map(|argument| (*argument).to_owned()).collect();
        crate::config::kubelet::apply(&arguments, &mut node::NodeConfig::default()).unwrap()
    }

    #[test]
    fn every_signal_takes_quantities_and_percentages() {
        for signal in PressureSignal::ALL {
            let name = signal.name();
            for (text, expected) in [
                ("1.5Gi", Quantity(3 << 29)),
                ("100", Quantity(100)),
                ("0.5%", Percent(0.5)),
                ("0%", EvictionThreshold::DISABLED),
                ("100%", EvictionThreshold::DISABLED),
            ] {
                let argument = format!("eviction-hard={name}<7%, {name} < {text},");
                assert_eq!(settings(&[&argument]).thresholds().0[&signal], expected, "{argument}");
            }
            for text in ["", "-1Mi", "0Mi", "-1%", "101%", "NaN%", "1GB"] {
                assert!(parse_value(Some(signal), text).is_err(), "{name}<{text}");
            }
        }
        assert_eq!(parse_value(Some(PressureSignal::NodeFs), "10").unwrap(), Percent(10.0));
    }

    #[test]
    fn defaults_are_disabled_only_on_request() {
        let disabled = |arguments: &[&str]| {
            settings(arguments).thresholds().0.into_values().filter(|value| *value == Percent(0.0)).count()
        };
        let memory = "eviction-hard=memory.available<5%";

        assert_eq!(disabled(&[memory]), 0);
        assert_eq!(disabled(&[memory, "merge-default-eviction-settings=false"]), 5);
        assert_eq!(disabled(&["merge-default-eviction-settings=false"]), 0);
        assert_eq!(disabled(&["eviction-hard="]), 6);
        assert_eq!(disabled(&["eviction-hard=", "merge-default-eviction-settings=true"]), 0);
    }

    #[test]
    fn warns_of_settings_that_are_not_enforced() {
        for (argument, words) in [
            ("eviction-soft=memory.available<1Gi", "eviction-soft has no effect"),
            ("eviction-minimum-reclaim=nodefs.available=10%", "eviction-minimum-reclaim has no effect"),
            ("eviction-hard=containerfs.available<5%", "containerfs.available has no effect"),
            ("eviction-hard=pid.available<5%", "evicts no pod"),
            ("eviction-hard=nodefs.available<1Gi", "imagefs.available keeps its default"),
        ] {
            assert!(settings(&[argument]).warnings().concat().contains(words), "{argument}");
        }
        assert!(settings(&["eviction-soft=", "eviction-hard=memory.available<5%"]).warnings().is_empty());
    }
}
