//! Draws sparklines for the terminal. Only [`ChartStyle::detect`] reads the environment.

use super::SortBy;
use super::{Row, key};
use host::terminal::sanitize_line;
use jiff::Timestamp;
use jiff::tz::TimeZone;
use std::time::Duration;

/// From zero to the peak.
const BLOCKS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
const ASCII: [char; 8] = ['_', '.', ':', '-', '=', '+', '*', '#'];
const COLOUR: (&str, &str) = ("\x1b[36m", "\x1b[0m");
/// Column widths: the peak value, its padding, and the shortest chart.
const VALUE_WIDTH: usize = 8;
const PADDING: usize = 3;
const MIN_CHART_WIDTH: usize = 8;
const MAX_CHART_WIDTH: usize = super::POINTS;
const DAY: Duration = Duration::from_secs(86_400);

const ALL: [(SortBy, &str); 7] = [
    (SortBy::Cpu, "CPU"),
    (SortBy::Memory, "MEMORY"),
    (SortBy::Network, "NETWORK"),
    (SortBy::Disk, "DISK"),
    (SortBy::Gpu, "GPU"),
    (SortBy::GpuMemory, "GPU MEMORY"),
    (SortBy::Storage, "STORAGE"),
];

/// The terminal's capabilities.
#[derive(Debug, Clone, Copy)]
pub(super) struct ChartStyle {
    width: usize,
    is_unicode: bool,
    has_colour: bool,
}

/// The time axis.
#[derive(Debug, Clone)]
pub(super) struct TimeAxis {
    pub(super) from: Timestamp,
    pub(super) step: Duration,
    pub(super) zone: TimeZone,
}

impl TimeAxis {
    /// The time labels above a chart. Weekdays are used for spans of more than two days.
    fn marks(&self, points: usize, width: usize) -> String {
        let together = points.div_ceil(width.max(1)).max(1);
        let columns = points.div_ceil(together);
        let later = |points: usize| self.step.saturating_mul(u32::try_from(points).unwrap_or(u32::MAX));
        let form = if later(points) > 2 * DAY { "%a" } else { "%H:%M" };
        let mut text = String::new();
        while let Ok(at) = self.from.checked_add(later(text.len() * together)) {
            let mark = at.to_zoned(self.zone.clone()).strftime(form).to_string();
            if text.len() + mark.len() > columns {
                break;
            }
            let next = text.len() + (mark.len() + 1).max(columns / 4);
            text = format!("{:<next$}", text + &mark);
        }
        text.trim_end().to_owned()
    }
}

impl ChartStyle {
    /// `None` if standard output is not a terminal.
    pub(super) fn detect() -> Option<ChartStyle> {
        let width = usize::from(kubectl::terminal_width()?);
        let said = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
        let locale = ["LC_ALL", "LC_CTYPE", "LANG"].iter().find_map(|name| said(name)).unwrap_or_default();
        let terminal = said("TERM").unwrap_or_default();
        let is_utf8 = locale.to_ascii_lowercase().replace('-', "").contains("utf8");
        // The Linux console's font lacks most block characters.
        let is_unicode = is_utf8 && terminal != "linux";
        Some(ChartStyle { width, is_unicode, has_colour: said("NO_COLOR").is_none() && terminal != "dumb" })
    }

    fn glyphs(&self) -> [char; 8] {
        if self.is_unicode { BLOCKS } else { ASCII }
    }

    pub(super) fn highest(&self) -> char {
        self.glyphs()[7]
    }

    /// One line for each row, with as many metrics as fit, `by` first. Empty without rows.
    pub(super) fn charts(&self, title: &str, rows: &[Row], by: SortBy, times: Option<&TimeAxis>) -> String {
        let is_known = |(kind, _): &(SortBy, &str)| rows.iter().any(|row| row.series.contains_key(key(*kind)));
        let mut kinds: Vec<(SortBy, &str)> = ALL.into_iter().filter(is_known).collect();
        kinds.sort_by_key(|(kind, _)| *kind != by);
        if kinds.is_empty() {
            return String::new();
        }
        let longest = rows.iter().map(|row| row.name.chars().count()).chain([title.len()]).max().unwrap_or_default();
        let name = longest.min((self.width / 3).max(12));
        let remaining = self.width.saturating_sub(name);
        kinds.truncate((remaining / (MIN_CHART_WIDTH + VALUE_WIDTH + PADDING)).max(1));
        let chart = (remaining / kinds.len()).saturating_sub(VALUE_WIDTH + PADDING).clamp(1, MAX_CHART_WIDTH);
        let titles = kinds.iter().map(|(_, title)| format!("  {title:<width$}", width = chart + 1 + VALUE_WIDTH));
        let mut text = format!("{}\n", format!("{title:<name$}{}", titles.collect::<String>()).trim_end());
        let points = rows.iter().flat_map(|row| row.series.values()).map(Vec::len).max().unwrap_or_default();
        let marks = times.map(|times| times.marks(points, chart)).unwrap_or_default();
        if !marks.is_empty() {
            let line = format!("  {marks:<width$}", width = chart + 1 + VALUE_WIDTH).repeat(kinds.len());
            text.push_str(&format!("{}\n", format!("{:name$}{line}", "").trim_end()));
        }
        for row in rows {
            let cells: String = kinds.iter().map(|(kind, _)| self.cell(row, *kind, chart)).collect();
            text.push_str(&format!("{}\n", format!("{:<name$}{cells}", self.short(&row.name, name)).trim_end()));
        }
        text
    }

    fn cell(&self, row: &Row, kind: SortBy, width: usize) -> String {
        let values = row.series.get(key(kind)).map(|values| downsample(values, width)).unwrap_or_default();
        let highest = values.iter().flatten().max().copied();
        let glyphs = self.glyphs();
        let glyph = |value: &Option<u64>| value.map_or(' ', |value| glyphs[height(value, highest.unwrap_or_default())]);
        let line: String = values.iter().map(glyph).collect();
        let (begin, end) = if self.has_colour { COLOUR } else { ("", "") };
        let figure = highest.map_or_else(|| "-".to_owned(), |highest| format_value(kind, highest));
        format!("  {begin}{line:<width$}{end} {figure:<VALUE_WIDTH$}")
    }

    /// Shortens a name in the middle, because the pods of a workload differ at the end.
    fn short(&self, name: &str, width: usize) -> String {
        let name = sanitize_line(name);
        let length = name.chars().count();
        if length <= width {
            return name;
        }
        let mark = if self.is_unicode { '…' } else { '~' };
        let end = width / 2;
        let start = width.saturating_sub(end + 1);
        name.chars().take(start).chain([mark]).chain(name.chars().skip(length - end)).collect()
    }
}

/// Reduces to at most `width` values by taking maxima, which preserves peaks.
fn downsample(values: &[Option<u64>], width: usize) -> Vec<Option<u64>> {
    let together = values.len().div_ceil(width.max(1)).max(1);
    values.chunks(together).map(|some| some.iter().flatten().max().copied()).collect()
}

/// Scales a value to a bar height from 0 to 7.
fn height(value: u64, highest: u64) -> usize {
    let sevenths = value.saturating_mul(7).saturating_add(highest / 2).checked_div(highest).unwrap_or(0);
    usize::try_from(sevenths.min(7)).unwrap_or(7)
}

/// Formats a value with its unit, in at most eight columns.
pub(super) fn format_value(kind: SortBy, figure: u64) -> String {
    match kind {
        SortBy::Cpu if figure < 1_000_000_000 => format!("{}m", figure.div_ceil(1_000_000)),
        SortBy::Cpu => format!("{}.{}", figure / 1_000_000_000, figure / 100_000_000 % 10),
        SortBy::Gpu => format!("{figure} %"),
        SortBy::Network | SortBy::Disk => format!("{}/s", bytes(figure)),
        SortBy::Memory | SortBy::GpuMemory | SortBy::Storage => bytes(figure),
    }
}

fn bytes(bytes: u64) -> String {
    let units = [(40, "Ti"), (30, "Gi"), (20, "Mi"), (10, "Ki")];
    let Some((shift, unit)) = units.into_iter().find(|(shift, _)| bytes >> shift > 0) else {
        return format!("{bytes}B");
    };
    let tenths = bytes.saturating_mul(10) >> shift;
    if tenths < 100 { format!("{}.{}{unit}", tenths / 10, tenths % 10) } else { format!("{}{unit}", bytes >> shift) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use node::UsageSeries;

    fn row(name: &str, cpu: &[Option<u64>]) -> Row {
        let memory = vec![Some(3 << 30); cpu.len()];
        let figures = [("cpuNanoCores".to_owned(), cpu.to_vec()), ("memoryBytes".to_owned(), memory)];
        Row { name: name.into(), series: UsageSeries::from(figures) }
    }

    fn look(width: usize, is_unicode: bool) -> ChartStyle {
        ChartStyle { width, is_unicode, has_colour: false }
    }

    #[test]
    fn chart_is_scaled_to_its_peak() {
        let rows = [row("edge-1", &[Some(0), None, Some(250_000_000), Some(500_000_000)])];
        assert_eq!(look(40, true).charts("NODE", &rows, SortBy::Cpu, None).lines().last().unwrap().trim_end(), {
            let chart = format!("{:<23}", "▁ ▅█");
            format!("edge-1  {chart} 500m")
        });
        let ascii = look(40, false).charts("NODE", &rows, SortBy::Memory, None);
        assert!(ascii.is_ascii() && ascii.contains("####") && ascii.contains(" 3.0Gi"), "{ascii}");
    }

    #[test]
    fn narrow_chart_keeps_the_peak_and_time_labels() {
        let points: Vec<Option<u64>> = (0..48).map(|point| Some(if point == 36 { 3_200_000_000 } else { 0 })).collect();
        let times = |hours: u64| TimeAxis {
            from: "2026-12-20T08:20:00Z".parse().unwrap(),
            step: Duration::from_secs(hours * 75),
            zone: TimeZone::UTC,
        };
        let text = look(40, true).charts("NODE", &[row("edge-1", &points)], SortBy::Cpu, Some(&times(24)));
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines[1], "        08:20 17:20");
        assert_eq!(lines[2].trim_end(), format!("edge-1  {:<23} 3.2", "▁▁▁▁▁▁▁▁▁▁▁▁█▁▁▁"));
        assert_eq!(times(168).marks(48, 16), "Sun Tue Wed Fri");
        assert_eq!(times(168).marks(48, 48), "Sun         Tue         Wed         Fri");
        assert_eq!(times(24).marks(0, 16), "");
    }

    #[test]
    fn lines_fit_any_width_and_name_length() {
        let points: Vec<Option<u64>> = (0..48).map(|point| Some(point * 40_000_000)).collect();
        let rows = [row("shop/a-deployment-with-a-long-name-5d4f8c7b9-x2x4z", &points), row("a/b", &points[..30])];
        for width in [40, 41, 60, 80, 120, 200] {
            let text = look(width, true).charts("POD", &rows, SortBy::Cpu, None);
            let widest = text.lines().map(|line| line.chars().count()).max().unwrap();
            assert!(widest <= width, "{widest} of {width}:\n{text}");
            assert_eq!(text.contains("MEMORY"), width >= 60, "{text}");
        }
        assert_eq!(look(80, true).charts("POD", &[], SortBy::Cpu, None), "");
    }

    #[test]
    fn shortened_pod_names_stay_distinct() {
        assert_eq!(look(40, true).short("shop/web-7ddc965b78-5dp4q", 13), "shop/w…-5dp4q");
        assert_eq!(look(40, false).short("shop/web-7ddc965b78-5dp4q", 12), "shop/~-5dp4q");
        assert_eq!(look(40, true).short("shop/db-0", 12), "shop/db-0");
    }

    #[test]
    fn values_have_short_units() {
        let shown = [
            format_value(SortBy::Cpu, 1_500_000),
            format_value(SortBy::Cpu, 12_340_000_000),
            format_value(SortBy::Memory, 1023 << 20),
            format_value(SortBy::Network, 1023 << 10),
            format_value(SortBy::Disk, 0),
            format_value(SortBy::Gpu, 93),
        ];
        assert_eq!(shown, ["2m", "12.3", "1023Mi", "1023Ki/s", "0B/s", "93 %"]);
        assert!(shown.iter().all(|figure| figure.chars().count() <= VALUE_WIDTH));
    }
}
