//! Discovers GPUs through the host's files and NVML, and keeps state between scans.

use crate::config::{CompanionDevices, Config, ConfigError};
use crate::driver_installation::{self, Host};
use crate::health::{self, Health};
use crate::inventory_refresh::Reading;
use crate::nvml_helper::{NvmlHelper, Watcher, unprivileged_groups};
use crate::nvml_output::{
    Event, Gpu, NO_FUNCTION, NO_PERMISSION, NOT_SUPPORTED, NvmlError, NvmlOutput, VERSION_MISMATCH,
};
use crate::platform::{FileCheck, Platform, sensors};
use crate::{Error, Inventory, Settings, metrics};
use std::collections::BTreeMap;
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
    last_scan: Option<LastScan>,
    /// NVML's error code for each GPU whose events cannot be watched, by PCI address.
    unwatched: BTreeMap<String, u32>,
    /// Why the event watcher did not start.
    watcher_error: Option<NvmlError>,
    /// The NVML error because of which libcuda lists the GPU.
    fallback_reason: Option<NvmlError>,
    /// Unix time of the first scan.
    since: u64,
}

#[derive(Debug)]
struct LastScan {
    host: Host,
    output: Result<NvmlOutput, NvmlError>,
    files: FileCheck,
    gpus: Vec<Gpu>,
}

impl GpuDiscovery {
    pub(crate) fn new(settings: Settings) -> Self {
        let helper = NvmlHelper::new(settings.patience);
        let (health, config) = (Health::default(), Config::default());
        let since = SystemTime::UNIX_EPOCH.elapsed().map(|passed| passed.as_secs()).unwrap_or_default();
        Self {
            settings,
            helper,
            health,
            config,
            misconfigured: None,
            last_scan: None,
            unwatched: BTreeMap::new(),
            watcher_error: None,
            fallback_reason: None,
            since,
        }
    }

    /// Rescans the host. Without a driver nothing is started or read.
    pub(crate) async fn scan(&mut self) {
        let root = self.settings.root.clone();
        if !driver_installation::present(&root) {
            self.last_scan = None;
            return;
        }
        self.configure();
        let driver_root = self.config.driver_root().map(Path::to_owned);
        let discover = move || {
            let host = Host::discover(&root, driver_root.as_deref());
            if host.platform != Platform::Wsl && host.prepare() {
                Host::discover(&root, driver_root.as_deref())
            } else {
                host
            }
        };
        let Ok(mut host) = tokio::task::spawn_blocking(discover).await else { return };
        host.is_helper_unprivileged = unprivileged_groups(&host).is_some();
        let mut output = Box::pin(self.list_gpus(&mut host)).await;
        // This may assign a UUID, which is needed to recognize the GPU.
        if let Ok(output) = &mut output {
            host.identify(&mut output.gpus);
        }
        let known = self.last_scan.take().map(|last_scan| last_scan.gpus).unwrap_or_default();
        let mut gpus = match &output {
            Ok(output) => health::retain_lost(&known, output.gpus.clone()),
            Err(_) => known,
        };
        let inspect = move || {
            host.identify(&mut gpus);
            gpus.iter_mut().for_each(|gpu| host.add_pci_info(gpu));
            let files = if gpus.is_empty() { FileCheck::default() } else { host.check_files() };
            LastScan { host, output, files, gpus }
        };
        self.last_scan = tokio::task::spawn_blocking(inspect).await.ok();
    }

    /// Lists the GPUs with NVML, or with libcuda if NVML is missing. If Orin's NVML fails and libcuda works, removes
    /// NVML from `host`. The library that first lists the GPU stays in use, because the other may report another UUID.
    async fn list_gpus(&mut self, host: &mut Host) -> Result<NvmlOutput, NvmlError> {
        if host.library.is_none() || self.fallback_reason.is_some() {
            host.library = None;
            return self.helper.query(host, "cuda-inventory").await;
        }

        let has_known_gpus = self.last_scan.as_ref().is_some_and(|scan| !scan.gpus.is_empty());
        let can_fall_back = host.has_only_nvgpu && host.libcuda.is_some() && !has_known_gpus;
        let error = match self.helper.query(host, "inventory").await {
            Err(error) if can_fall_back && error.code != VERSION_MISMATCH => error,
            result => return result,
        };

        let without_nvml = Host { library: None, ..host.clone() };
        match self.helper.query(&without_nvml, "cuda-inventory").await {
            Ok(output) if !output.gpus.is_empty() => {
                host.library = None;
                self.fallback_reason = Some(error);
                Ok(output)
            }
            _ => Err(error),
        }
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
        let Some(last_scan) = &self.last_scan else { return Inventory { is_settled: true, ..Inventory::default() } };
        let mut gpus = last_scan.gpus.clone();
        self.health.mark_unhealthy(&mut gpus, Instant::now());
        let mut warnings: Vec<String> =
            self.watcher_error.iter().map(|error| format!("cannot watch the GPUs for XID errors: {error}")).collect();
        for gpu in gpus.iter_mut().filter(|gpu| gpu.ill.is_none()) {
            let Some(code) = self.unwatched.get(&gpu.bus) else { continue };
            if is_unsupported(*code) {
                warnings.push(format!("GPU {} {}", gpu.index, health::unwatched_reason(*code)));
            } else {
                gpu.mark_unwatched(*code);
            }
        }
        let LastScan { host, output, files, .. } = last_scan;
        let mut inventory = Inventory::build(host.clone(), output, files, gpus, &self.config, self.since);
        inventory.warnings.extend(warnings);
        inventory.warnings.extend_from_slice(&self.config.warnings);
        if let Some(error) = &self.fallback_reason {
            inventory.warnings.push(format!("NVML failed, so rk lists the GPU with libcuda: {error}"));
        }

        let channel_error = self.lacks_channel().then(|| {
            // NVIDIA's device plugin refuses to start in this case.
            inventory.resources.iter_mut().flat_map(|one| &mut one.units).for_each(|unit| unit.healthy = false);
            "imex.required is true, but /dev/nvidia-caps-imex-channels/channel0 is missing: no GPU is allocatable"
                .to_owned()
        });
        let ignored_setting = self.config.ignored_setting_warning().map(str::to_owned);
        let problems = [inventory.problem.take(), self.misconfigured.clone(), channel_error, ignored_setting];
        let problems: Vec<String> = problems.into_iter().flatten().collect();
        inventory.problem = (!problems.is_empty()).then(|| problems.join("; "));
        inventory
    }

    /// Whether to retry later: an installed library did not respond, the event watcher did not start, or the IMEX
    /// channel is missing.
    pub(crate) fn needs_retry(&self) -> bool {
        let is_unresponsive = |scan: &LastScan| scan.output.is_err() && scan.host.inventory_library().is_some();
        self.last_scan.as_ref().is_some_and(is_unresponsive) || self.watcher_error.is_some() || self.lacks_channel()
    }

    fn lacks_channel(&self) -> bool {
        let required = CompanionDevices { channel: true, ..CompanionDevices::default() };
        let lacks = |last_scan: &LastScan| last_scan.host.companions(required).is_empty();
        self.config.needs_channel() && self.last_scan.as_ref().is_some_and(lacks)
    }

    /// Returns true if a rescan is needed.
    pub(crate) fn record_event(&mut self, event: &Event) -> bool {
        event.xid.is_none() || self.health.record_event(event, Instant::now())
    }

    /// Watches the healthy devices that have events. Unhealthy devices are released, because an open device cannot be
    /// reset. A device that is unhealthy only because watching it failed is tried again.
    pub(crate) async fn watch(&mut self, running: Option<Watcher>) -> Option<Watcher> {
        let buses = self.buses_to_watch();
        if running.as_ref().is_some_and(|watcher| watcher.buses == buses) {
            return running;
        }
        self.stop_watcher(running).await;
        self.watcher_error = None;
        let last_scan = self.last_scan.as_ref().filter(|_| !buses.is_empty())?;
        match self.helper.watch(&last_scan.host, buses.clone()).await {
            Ok(mut watcher) => {
                self.unwatched.retain(|bus, _| !buses.contains(bus));
                self.unwatched.extend(watcher.unwatched.drain(..));
                if !watcher.buses.is_empty() {
                    return Some(watcher);
                }
                self.helper.stop_watcher(watcher).await;
            }
            Err(error) if is_unsupported(error.code) => {
                self.unwatched.extend(buses.into_iter().map(|bus| (bus, error.code)));
            }
            // NVIDIA's device plugin also keeps the GPUs in this case.
            Err(error) => self.watcher_error = Some(error),
        }
        None
    }

    fn buses_to_watch(&self) -> Vec<String> {
        let Some(last_scan) = self.last_scan.as_ref().filter(|scan| scan.output.is_ok()) else { return Vec::new() };
        let mut gpus = last_scan.gpus.clone();
        self.health.mark_unhealthy(&mut gpus, Instant::now());
        gpus.retain(|gpu| gpu.ill.is_none() && last_scan.host.has_events(gpu));
        gpus.retain(|gpu| !self.unwatched.get(&gpu.bus).is_some_and(|code| is_unsupported(*code)));
        gpus.into_iter().map(|gpu| gpu.bus).collect()
    }

    /// Stops the event watcher process, if there is one.
    pub(crate) async fn stop_watcher(&mut self, watcher: Option<Watcher>) {
        if let Some(watcher) = watcher {
            self.helper.stop_watcher(watcher).await;
        }
    }

    pub(crate) async fn read(&mut self) -> Result<Reading, Error> {
        let last_scan = self.last_scan.as_ref().ok_or(Error::NoDriver)?;
        let host = &last_scan.host;
        let output =
            if host.library.is_some() { self.helper.query(host, "samples").await } else { last_scan.output.clone() };
        let NvmlOutput { driver, mut gpus, .. } = output.map_err(|error| Error::Driver(error.to_string()))?;
        for gpu in &mut gpus {
            let is_same = |known: &&Gpu| {
                known.uuid == gpu.uuid || (gpu.uuid.is_empty() && known.is_integrated && known.index == gpu.index)
            };
            if let Some(known) = last_scan.gpus.iter().find(is_same) {
                (gpu.uuid, gpu.minor) = (known.uuid.clone(), known.minor);
                (gpu.is_integrated, gpu.has_unified_memory) = (known.is_integrated, known.has_unified_memory);
            }
        }
        gpus.retain(|gpu| !gpu.uuid.is_empty());
        let root = host.root.clone();
        // Power sensors are read over I2C, which is slow.
        let read_sensors = move || {
            gpus.iter_mut().for_each(|gpu| sensors::complete(&root, gpu));
            gpus
        };
        let gpus = tokio::task::spawn_blocking(read_sensors).await.map_err(|error| Error::Driver(error.to_string()))?;
        let loads = gpus.iter().flat_map(metrics::loads).collect();
        Ok(Reading { samples: metrics::samples(host, &gpus, &driver, &self.health), loads })
    }
}

/// Whether this error means that the GPU has no events for the unprivileged helper. Such a GPU stays allocatable and is
/// not tried again. Any other error makes it unhealthy, as in NVIDIA's device plugin.
fn is_unsupported(code: u32) -> bool {
    [NOT_SUPPORTED, NO_PERMISSION, NO_FUNCTION].contains(&code)
}
