//! Discovers GPUs through the host's files and NVML, and keeps state between scans.

use crate::config::{CompanionDevices, Config, ConfigError};
use crate::driver_installation::{self, Host};
use crate::health::{self, Health};
use crate::inventory_refresh::Reading;
use crate::nvml_helper::{NvmlHelper, Watcher};
use crate::nvml_output::{Event, Gpu, NvmlError, NvmlOutput};
use crate::{Error, Inventory, Settings, metrics};
use std::path::Path;
use std::time::{Instant, SystemTime};

#[derive(Debug)]
pub(crate) struct GpuDiscovery {
    pub(crate) settings: Settings,
    helper: NvmlHelper,
    health: Health,
    config: Config,
    /// Why the current configuration file is ignored.
    misconfigured: Option<String>,
    seen: Option<LastScan>,
    /// Unix time of the first scan.
    since: u64,
}

#[derive(Debug)]
struct LastScan {
    host: Host,
    answer: Result<NvmlOutput, NvmlError>,
    gpus: Vec<Gpu>,
}

impl GpuDiscovery {
    pub(crate) fn new(settings: Settings) -> Self {
        let helper = NvmlHelper::new(settings.patience);
        let (health, config) = (Health::default(), Config::default());
        let since = SystemTime::UNIX_EPOCH.elapsed().map(|passed| passed.as_secs()).unwrap_or_default();
        Self { settings, helper, health, config, misconfigured: None, seen: None, since }
    }

    /// Rescans the host. Without a driver nothing is started or read.
    pub(crate) async fn scan(&mut self) {
        let root = self.settings.root.clone();
        if !driver_installation::present(&root) {
            self.seen = None;
            return;
        }
        self.configure();
        let named = self.config.driver_root().map(Path::to_owned);
        let look = move || {
            let host = Host::discover(&root, named.as_deref());
            if host.prepare() { Host::discover(&root, named.as_deref()) } else { host }
        };
        let Ok(host) = tokio::task::spawn_blocking(look).await else { return };
        let answer = self.helper.query(&host, "inventory").await;
        let known = self.seen.take().map(|seen| seen.gpus).unwrap_or_default();
        let mut gpus = match &answer {
            Ok(answer) => health::retain_lost(&known, answer.gpus.clone()),
            Err(_) => known,
        };
        gpus.iter_mut().for_each(|gpu| host.add_pci_info(gpu));
        self.seen = Some(LastScan { host, answer, gpus });
    }

    /// Reloads the configuration. If the file is invalid, logs a warning and keeps the previous configuration.
    fn configure(&mut self) {
        let assigned = self.settings.assigned.as_ref().filter(|path| path.exists());
        let Some(path) = assigned.or(self.settings.config.as_ref()) else { return };
        let read: Result<Config, ConfigError> = Config::load(path);
        let error = match read {
            Ok(config) => {
                self.config = config;
                None
            }
            Err(error) => Some(error.to_string()),
        };
        if let Some(error) = error.as_ref().filter(|_| error != self.misconfigured) {
            tracing::warn!(error, "invalid GPU configuration; keeping the previous one");
        }
        self.misconfigured = error;
    }

    /// The result of the last scan, updated with the events since.
    pub(crate) fn inventory(&self) -> Inventory {
        let Some(seen) = &self.seen else { return Inventory { is_settled: true, ..Inventory::default() } };
        let mut gpus = seen.gpus.clone();
        self.health.mark_unhealthy(&mut gpus, Instant::now());
        if let Err(refusal) = &seen.answer {
            for gpu in &mut gpus {
                gpu.ill = Some(refusal.to_string());
                gpu.instances.iter_mut().for_each(|instance| instance.ill.clone_from(&gpu.ill));
            }
        }
        let mut inventory = Inventory::build(seen.host.clone(), &seen.answer, gpus, &self.config, self.since);
        let lacking = self.lacks_channel().then(|| {
            // NVIDIA's device plugin refuses to start in this case.
            inventory.resources.iter_mut().flat_map(|one| &mut one.units).for_each(|unit| unit.healthy = false);
            "imex.required is true, but /dev/nvidia-caps-imex-channels/channel0 is missing: no GPU is allocatable"
                .to_owned()
        });
        let idle = self.config.ignored_setting_warning().map(str::to_owned);
        let problems = [inventory.problem.take(), self.misconfigured.clone(), lacking, idle];
        let problems: Vec<String> = problems.into_iter().flatten().collect();
        inventory.problem = (!problems.is_empty()).then(|| problems.join("; "));
        inventory
    }

    /// Whether to retry later: an installed library did not respond, or the IMEX channel is missing.
    pub(crate) fn needs_retry(&self) -> bool {
        let is_silent = self.seen.as_ref().is_some_and(|seen| seen.answer.is_err() && seen.host.library.is_some());
        (is_silent && crate::nvml_helper::IS_SUPPORTED) || self.lacks_channel()
    }

    fn lacks_channel(&self) -> bool {
        let wanted = CompanionDevices { channel: true, ..CompanionDevices::default() };
        let lacks = |seen: &LastScan| seen.host.companions(wanted).is_empty();
        self.config.needs_channel() && self.seen.as_ref().is_some_and(lacks)
    }

    /// Returns true if a rescan is needed.
    pub(crate) fn record_event(&mut self, event: &Event) -> bool {
        event.xid.is_none() || self.health.record_event(event, Instant::now())
    }

    /// Watches the healthy devices. Unhealthy devices are released, because an open device cannot be reset.
    pub(crate) async fn watch(&mut self, inventory: &Inventory, running: Option<Watcher>) -> Option<Watcher> {
        let well = inventory.gpus.iter().filter(|gpu| gpu.ill.is_none());
        let buses: Vec<String> = well.map(|gpu| gpu.bus.clone()).collect();
        if running.as_ref().is_some_and(|watcher| watcher.buses == buses) {
            return running;
        }
        self.stop_watcher(running).await;
        let seen = self.seen.as_ref().filter(|_| !buses.is_empty())?;
        match self.helper.watch(&seen.host, buses).await {
            Ok(watcher) => Some(watcher),
            Err(refusal) => {
                tracing::warn!(error = %refusal, "cannot watch GPUs for errors");
                None
            }
        }
    }

    /// Stops the event watcher process, if there is one.
    pub(crate) async fn stop_watcher(&mut self, watcher: Option<Watcher>) {
        if let Some(watcher) = watcher {
            self.helper.stop_watcher(watcher).await;
        }
    }

    pub(crate) async fn read(&mut self) -> Result<Reading, Error> {
        let seen = self.seen.as_ref().ok_or(Error::NoDriver)?;
        let answer =
            self.helper.query(&seen.host, "samples").await.map_err(|refusal| Error::Driver(refusal.to_string()))?;
        let mut gpus = answer.gpus;
        gpus.retain(|gpu| !gpu.uuid.is_empty());
        for gpu in &mut gpus {
            gpu.minor = seen.gpus.iter().find(|known| known.uuid == gpu.uuid).map_or(gpu.index, |known| known.minor);
        }
        let loads = gpus.iter().flat_map(metrics::loads).collect();
        Ok(Reading { samples: metrics::samples(&gpus, &answer.driver, &self.health), loads })
    }
}
