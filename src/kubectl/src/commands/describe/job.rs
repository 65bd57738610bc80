//! Describers for Jobs and CronJobs.

use jiff::Timestamp;
use serde_json::Value;

use super::workload::selected;
use super::{controller, head, items, labels_and_annotations, str_or_empty, template, text_or, time};

pub(super) fn job(object: &Value) -> String {
    let (spec, status) = (&object["spec"], &object["status"]);
    let mut text = format!("{}Selector:\t{}\n{}", head(object), selected(object), labels_and_annotations(object));
    text.push_str(&controller(object));
    text.push_str(&format!(
        "Parallelism:\t{}\nCompletions:\t{}\n",
        number(&spec["parallelism"]),
        number(&spec["completions"])
    ));
    if let Some(mode) = spec["completionMode"].as_str() {
        text.push_str(&format!("Completion Mode:\t{mode}\n"));
    }
    text.push_str(&format!(
        "Suspend:\t{}\nBackoff Limit:\t{}\n",
        spec["suspend"] == true,
        number(&spec["backoffLimit"])
    ));
    if let Some(seconds) = spec["ttlSecondsAfterFinished"].as_i64() {
        text.push_str(&format!("TTL Seconds After Finished:\t{seconds}\n"));
    }
    if !status["startTime"].is_null() {
        text.push_str(&format!("Start Time:\t{}\n", time(&status["startTime"])));
    }
    text.push_str(&end(status));
    if let Some(seconds) = spec["activeDeadlineSeconds"].as_i64() {
        text.push_str(&format!("Active Deadline Seconds:\t{seconds}s\n"));
    }
    let count = |field: &str| status[field].as_i64().unwrap_or(0);
    text.push_str(&format!(
        "Pods Statuses:\t{} Active ({} Ready) / {} Succeeded / {} Failed\n",
        count("active"),
        count("ready"),
        count("succeeded"),
        count("failed"),
    ));
    if spec["completionMode"] == "Indexed" {
        text.push_str(&format!("Completed Indexes:\t{}\n", indexes(str_or_empty(&status["completedIndexes"]))));
    }
    text + &template(&spec["template"])
}

/// Truncates a long list of indexes.
fn indexes(all: &str) -> String {
    const MAX_WIDTH: usize = 50;
    match all.get(MAX_WIDTH..).and_then(|rest| rest.find(',')) {
        _ if all.is_empty() => "<none>".to_owned(),
        Some(end) => format!("{}...", &all[..=MAX_WIDTH + end]),
        None => all.to_owned(),
    }
}

pub(super) fn cron_job(object: &Value) -> String {
    let spec = &object["spec"];
    let job = &spec["jobTemplate"]["spec"];
    let deadline = match spec["startingDeadlineSeconds"].as_i64() {
        Some(seconds) => format!("{seconds}s"),
        None => "<unset>".to_owned(),
    };
    let suspended = if spec["suspend"] == true { "True" } else { "False" };
    let active: Vec<_> = items(&object["status"]["active"]).map(|job| str_or_empty(&job["name"])).collect();
    let rows = [
        ("Schedule", str_or_empty(&spec["schedule"]).to_owned()),
        ("Concurrency Policy", str_or_empty(&spec["concurrencyPolicy"]).to_owned()),
        ("Suspend", suspended.to_owned()),
        ("Time Zone", text_or(&spec["timeZone"], "<unset>")),
        ("Successful Job History Limit", number(&spec["successfulJobsHistoryLimit"])),
        ("Failed Job History Limit", number(&spec["failedJobsHistoryLimit"])),
        ("Starting Deadline Seconds", deadline),
        ("Selector", if job["selector"].is_null() { "<unset>".to_owned() } else { selected(&spec["jobTemplate"]) }),
        ("Parallelism", number(&job["parallelism"])),
        ("Completions", number(&job["completions"])),
    ];
    let mut rows: String = rows.iter().map(|(title, value)| format!("{title}:\t{value}\n")).collect();
    if let Some(seconds) = job["activeDeadlineSeconds"].as_i64() {
        rows.push_str(&format!("Active Deadline Seconds:\t{seconds}s\n"));
    }
    format!(
        "{}{}{rows}{}Last Schedule Time:\t{}\nActive Jobs:\t{}\n",
        head(object),
        labels_and_annotations(object),
        template(&job["template"]),
        time(&object["status"]["lastScheduleTime"]),
        if active.is_empty() { "<none>".to_owned() } else { active.join(", ") },
    )
}

fn number(value: &Value) -> String {
    value.as_i64().map_or_else(|| "<unset>".to_owned(), |number| number.to_string())
}

/// The completion time and duration of a Job.
fn end(status: &Value) -> String {
    let at = |field: &str| status[field].as_str().and_then(|time| time.parse::<Timestamp>().ok());
    let Some(end) = at("completionTime") else { return String::new() };
    let mut text = format!("Completed At:\t{}\n", time(&status["completionTime"]));
    if let Some(start) = at("startTime") {
        text.push_str(&format!("Duration:\t{}\n", objects::duration::age(start, end)));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn completed_job_shows_duration() {
        let status = json!({"startTime": "2026-01-01T00:00:00Z", "completionTime": "2026-01-01T00:00:07Z"});
        assert!(end(&status).ends_with("Duration:\t7s\n"));
        assert_eq!(end(&json!({"startTime": "2026-01-01T00:00:00Z"})), "");
        let many: String = (0..40).map(|index| format!("{index},")).collect();
        assert_eq!((indexes(""), indexes("0,2")), ("<none>".to_owned(), "0,2".to_owned()));
        assert!(indexes(&many).ends_with(",...") && indexes(&many).len() < 60);
    }

    #[test]
    fn cron_job_shows_schedule_and_active_jobs() {
        let spec = json!({"schedule": "* * * * *", "concurrencyPolicy": "Allow", "failedJobsHistoryLimit": 1, "jobTemplate": {"spec": {"template": {}}}});
        let text = cron_job(&json!({"metadata": {"name": "a"}, "spec": spec, "status": {"active": [{"name": "a-1"}]}}));
        for line in ["Schedule:\t* * * * *", "Suspend:\tFalse", "Failed Job History Limit:\t1", "Active Jobs:\ta-1"] {
            assert!(text.lines().any(|it| it == line), "{line}\n{text}");
        }
    }
}
