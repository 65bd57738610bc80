//! What follows in which state, what the jobs look like, and the controller against an API server that behaves.

use std::time::Duration;

use client::testing::{Failure, FakeApi};
use tokio_util::sync::CancellationToken;

use super::*;
use crate::Config;

fn settings(client: kube::Client) -> Settings {
    let proxy = ("HTTPS_PROXY".to_owned(), "http://proxy.lab:3128".to_owned());
    Settings { client, image: "klipper:1".to_owned(), environment: vec![proxy], without_services: None }
}

/// A chart that the controller holds.
fn chart(namespace: &str, spec: serde_json::Value) -> HelmChart {
    let metadata = json!({"name": "web", "namespace": namespace, "uid": "u", "finalizers": [FINALIZER, "other/one"]});
    serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
}

fn around<'a>(chart: &'a HelmChart, settings: &'a Settings) -> Around<'a> {
    let now = Timestamp::UNIX_EPOCH;
    Around {
        chart,
        config: None,
        secrets: &[],
        namespace: None,
        install: None,
        removal: None,
        release: None,
        settings,
        now,
    }
}

fn started(around: &Around<'_>) -> Order {
    match step(around).unwrap() {
        Step::Start(order) => *order,
        other => panic!("{other:?}"),
    }
}

/// The container of a job, and its pod.
fn pod(job: &Job) -> serde_json::Value {
    serde_json::to_value(job.spec.as_ref().unwrap().template.spec.as_ref().unwrap()).unwrap()
}

fn variable(job: &Job, name: &str) -> Option<String> {
    let pod = pod(job);
    let all = pod["containers"][0]["env"].as_array().unwrap().clone();
    let found = all.into_iter().find(|variable| variable["name"] == name)?;
    Some(found["value"].as_str().unwrap_or_default().to_owned())
}

fn ended(mut job: Job, how: &str) -> Job {
    let condition = json!({"conditions": [{"type": how, "status": "True"}]});
    job.status = Some(serde_json::from_value(condition).unwrap());
    job
}

#[tokio::test]
async fn a_job_gets_what_the_chart_says() {
    let settings = settings(FakeApi::new().client());
    let web = chart(
        "kube-system",
        json!({"chart": "nginx", "repo": "https://charts.lab", "version": "1.2.3", "targetNamespace": "web",
            "createNamespace": true, "timeout": "10m", "backOffLimit": 3, "failurePolicy": "abort",
            "set": {"a": 1, "b": "true", "c": "x,y\\,z"}, "valuesContent": "replicas: 2", "values": {"image": "i"},
            "valuesSecrets": [{"name": "s", "keys": ["one", "two"]}], "authSecret": {"name": "login"}}),
    );
    let order = started(&around(&web, &settings));
    let pod = pod(&order.job);
    let arguments = json!([
        "install",
        "--namespace",
        "web",
        "--version",
        "1.2.3",
        "--set",
        "a=1",
        "--set",
        "b=true",
        "--set-string",
        "c=x\\,y\\,z",
        "--create-namespace"
    ]);
    assert_eq!(pod["containers"][0]["args"], arguments);
    assert_eq!(pod["containers"][0]["image"], "klipper:1");
    for (name, value) in [
        ("CHART", "web/nginx"),
        ("TARGET_NAMESPACE", "web"),
        ("TIMEOUT", "10m"),
        ("FAILURE_POLICY", "abort"),
        ("HTTPS_PROXY", "http://proxy.lab:3128"),
    ] {
        assert_eq!(variable(&order.job, name).as_deref(), Some(value), "{name}");
    }
    assert_eq!(order.job.spec.as_ref().unwrap().backoff_limit, Some(3));
    let data = order.values.unwrap().data.unwrap();
    assert_eq!(data["HelmChartValues"].0, br#"{"image":"i"}"#);
    let volumes = pod["volumes"].as_array().unwrap();
    let sources = &volumes.iter().find(|volume| volume["name"] == "values").unwrap()["projected"]["sources"];
    assert_eq!(sources[0]["secret"]["items"][0]["path"], "values-0-000-HelmChart-ValuesContent.yaml");
    assert_eq!(sources[1]["secret"]["items"][1]["path"], "values-0-003-HelmChart-ValuesSecret.yaml");
    assert!(volumes.iter().any(|volume| volume["secret"]["secretName"] == "login"));
}

#[tokio::test]
async fn a_release_is_upgraded_when_anything_it_depends_on_changes() {
    let settings = settings(FakeApi::new().client());
    let web = chart("kube-system", json!({"chart": "nginx"}));
    let job = started(&around(&web, &settings)).job;
    let there = Around { install: Some(&job), ..around(&web, &settings) };
    assert!(matches!(step(&there).unwrap(), Step::Tell(status) if status.job_name == "helm-install-web"));

    let config: HelmChartConfig =
        serde_json::from_value(json!({"metadata": {"name": "web"}, "spec": {"valuesContent": "a: 1"}})).unwrap();
    let cleared = Step::Clear("helm-install-web".to_owned());
    assert_eq!(step(&Around { config: Some(&config), ..there }).unwrap(), cleared);
    let secret: [Arc<Secret>; 1] =
        [Arc::new(serde_json::from_value(json!({"metadata": {"name": "s"}, "data": {"k": "YQ=="}})).unwrap())];
    let there = Around { install: Some(&job), ..around(&web, &settings) };
    assert_eq!(step(&Around { secrets: &secret, ..there }).unwrap(), cleared);
}

#[tokio::test]
async fn a_chart_that_brings_the_services_is_installed_without_them() {
    let usual = settings(FakeApi::new().client());
    let bare = Settings { without_services: Some(([127, 0, 0, 1], 7443).into()), ..usual.clone() };
    let way = |bootstrap: bool, settings: &Settings| {
        let web = chart("kube-system", json!({"chart": "cilium", "bootstrap": bootstrap}));
        let job = started(&around(&web, settings)).job;
        let api = variable(&job, "KUBERNETES_SERVICE_HOST").zip(variable(&job, "KUBERNETES_SERVICE_PORT"));
        (api, pod(&job)["nodeSelector"]["node-role.kubernetes.io/control-plane"] == "true")
    };
    assert_eq!(way(true, &bare), (Some(("127.0.0.1".to_owned(), "7443".to_owned())), true));
    assert_eq!((way(false, &bare), way(true, &usual)), ((None, false), (None, false)));
}

#[tokio::test]
async fn a_release_that_has_failed_is_tried_again_by_that_policy_alone() {
    let settings = settings(FakeApi::new().client());
    let after = |policy: &str, release: &str, time: Duration| {
        let web = chart("kube-system", json!({"chart": "nginx", "failurePolicy": policy}));
        let mut job = ended(started(&around(&web, &settings)).job, "Complete");
        job.status.as_mut().unwrap().completion_time = serde_json::from_value(json!("1970-01-01T00:00:00Z")).unwrap();
        let now = Timestamp::UNIX_EPOCH + time;
        let around = Around { install: Some(&job), release: Some(release), now, ..around(&web, &settings) };
        match step(&around).unwrap() {
            Step::Tell(status) => (status.conditions[1].status.clone(), around.until_retry()),
            step => (format!("{step:?}"), None),
        }
    };
    let again = plan::AGAIN;
    assert_eq!(after("retry", "failed", again / 2), ("True".to_owned(), Some(again / 2)));
    assert_eq!(after("retry", "failed", again), (r#"Clear("helm-install-web")"#.to_owned(), None));
    assert_eq!(after("retry", "deployed", again), ("False".to_owned(), None));
    assert_eq!(after("reinstall", "failed", again), ("True".to_owned(), None));
}

#[tokio::test]
async fn a_release_is_as_its_job_has_left_its_newest_revision() {
    let (fake, stop) = (FakeApi::new(), CancellationToken::new());
    let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
    let context = Context::new(fake.client(), Informers::new(fake.client()), config, stop);
    let put = |name: &str, version: u32, status: &str| {
        let labels = json!({"owner": "helm", "name": name, "version": version.to_string(), "status": status});
        let name = format!("sh.helm.release.v1.{name}.v{version}");
        let secret = json!({"metadata": {"name": name, "namespace": "shop", "labels": labels}});
        fake.put(&serde_json::from_value::<Secret>(secret).unwrap()).unwrap();
    };
    put("web", 9, "deployed");
    put("web", 10, "failed");
    put("other", 11, "deployed");
    fake.put(&serde_json::from_value::<Job>(json!({"metadata": {"name": "j", "namespace": "shop"}})).unwrap()).unwrap();
    let job = fake.get::<Job>("shop", "j").unwrap();
    let state = async |spec| release::state(&context, &chart("kube-system", spec), &job).await.unwrap();
    assert_eq!(state(json!({"targetNamespace": "shop"})).await.as_deref(), Some("failed"));
    assert_eq!(state(json!({"targetNamespace": "shop", "driver": "configmap"})).await, None);
    assert_eq!((state(json!({})).await, state(json!({"targetNamespace": "a b/c"})).await), (None, None));
    put("web", 999, "failed");
    assert_eq!(state(json!({"targetNamespace": "shop"})).await, None, "anybody there may have written that");
    let spec = json!({"targetNamespace": "shop"});
    let mut later = job.clone();
    later.metadata.resource_version = Some(u64::MAX.to_string());
    let state = async || release::state(&context, &chart("kube-system", spec.clone()), &later).await.unwrap();
    assert_eq!(state().await.as_deref(), Some("failed"));
    (20..40).for_each(|version| put("web", version, "failed"));
    assert_eq!(state().await, None, "more than Helm keeps");
}

#[tokio::test]
async fn a_chart_goes_when_its_release_is_uninstalled() {
    let settings = settings(FakeApi::new().client());
    let mut web = chart("kube-system", json!({"chart": "nginx"}));
    let install = started(&around(&web, &settings)).job;
    web.metadata.deletion_timestamp = Some(serde_json::from_value(json!("2026-01-01T00:00:00Z")).unwrap());
    assert_eq!(step(&around(&web, &settings)).unwrap(), Step::Finish, "nothing was ever installed");
    web.status.job_name = "helm-install-web".to_owned();
    let first = Around { install: Some(&install), ..around(&web, &settings) };
    assert_eq!(step(&first).unwrap(), Step::Clear("helm-install-web".to_owned()));
    let removal = started(&around(&web, &settings)).job;
    assert_eq!(pod(&removal)["containers"][0]["args"], json!(["delete"]));
    let failed = ended(removal.clone(), "Failed");
    let stuck = Around { removal: Some(&failed), ..around(&web, &settings) };
    assert!(matches!(step(&stuck).unwrap(), Step::Tell(status) if status.conditions[1].reason == "Job failed"));
    let done = ended(removal, "Complete");
    assert_eq!(step(&Around { removal: Some(&done), ..around(&web, &settings) }).unwrap(), Step::Finish);
    let left = step(&Around { removal: Some(&done), release: Some("uninstalling"), ..around(&web, &settings) });
    assert!(matches!(left.unwrap(), Step::Abandon(why) if why.contains("helm uninstall web -n kube-system")));
    assert_eq!(without_ours(&web.metadata), ["other/one"]);
}

#[tokio::test]
async fn charts_outside_of_the_systems_namespace_stay_in_theirs() {
    let settings = settings(FakeApi::new().client());
    let own = chart("team", json!({"chart": "nginx", "createNamespace": true}));
    let order = started(&around(&own, &settings));
    let pod = pod(&order.job);
    assert!(pod["priorityClassName"].is_null());
    assert_eq!(pod["containers"][0]["args"], json!(["install"]));

    let other = chart("team", json!({"chart": "nginx", "targetNamespace": "web"}));
    match step(&around(&other, &settings)).unwrap() {
        Step::Refuse("ForbiddenNamespace", status) => {
            let told = &status.conditions[1].message;
            assert!(told.contains("rk.io/cluster-charts=true") && told.contains("kube-system"), "{told}");
        }
        step => panic!("{step:?}"),
    }
    let labelled = json!({"metadata": {"name": "team", "labels": {"rk.io/cluster-charts": "true"}}});
    let labelled: Namespace = serde_json::from_value(labelled).unwrap();
    started(&Around { namespace: Some(&labelled), ..around(&other, &settings) });
}

#[tokio::test]
async fn charts_of_other_controllers_and_old_versions_are_left_alone() {
    let settings = settings(FakeApi::new().client());
    let mut web = chart("kube-system", json!({"chart": "nginx", "helmVersion": "v2"}));
    assert!(matches!(step(&around(&web, &settings)).unwrap(), Step::Refuse("UnsupportedVersion", _)));
    web.metadata.annotations = Some([(MANAGED_BY.to_owned(), "somebody".to_owned())].into());
    assert_eq!(step(&around(&web, &settings)).unwrap(), Step::Nothing);
    web.metadata.annotations = None;
    web.metadata.finalizers = None;
    web.spec.helm_version.clear();
    assert_eq!(step(&around(&web, &settings)).unwrap(), Step::Claim);
    assert_eq!(step(&around(&chart("kube-system", json!({})), &settings)).unwrap(), Step::Nothing);
}

#[tokio::test]
async fn a_chart_is_installed_and_uninstalled_with_its_rights() {
    let (fake, stop) = (FakeApi::new(), CancellationToken::new());
    let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
    let context = Context::new(fake.client(), Informers::new(fake.client()), config, stop.clone());
    start_now(&context, settings(fake.client()));
    let mut web = chart("kube-system", json!({"chart": "nginx"}));
    web.metadata.finalizers = None;
    fake.put(&web).unwrap();
    let job = |f: &FakeApi, name: &str| f.get::<Job>("kube-system", name);
    fake.wait_for(|f| job(f, "helm-install-web")).await.expect("a job installs it");
    let told = |f: &FakeApi| Some(f.get::<HelmChart>("kube-system", "web")?.status).filter(|s| !s.job_name.is_empty());
    assert_eq!(fake.wait_for(told).await.expect("its status names the job").job_name, "helm-install-web");
    let binding = |f: &FakeApi| f.get::<ClusterRoleBinding>("", "helm-kube-system-web");
    assert_eq!(binding(&fake).expect("a binding").role_ref.name, "cluster-admin");

    fake.delete::<HelmChart>("kube-system", "web").unwrap();
    // As the garbage collector does once the job's pods are gone.
    let leaving = |f: &FakeApi| job(f, "helm-install-web").filter(|job| job.metadata.deletion_timestamp.is_some());
    let mut gone = fake.wait_for(leaving).await.expect("the first job goes");
    gone.metadata.finalizers = None;
    let jobs: Api<Job> = Api::namespaced(fake.client(), "kube-system");
    gone.metadata.resource_version = None;
    jobs.replace("helm-install-web", &PostParams::default(), &gone).await.unwrap();
    let removal = fake.wait_for(|f| job(f, "helm-delete-web")).await.expect("a job uninstalls it");
    fake.put(&ended(removal, "Complete")).unwrap();
    fake.wait_for(|f| f.get::<HelmChart>("kube-system", "web").is_none().then_some(())).await.expect("the chart goes");
    assert!(binding(&fake).is_none() && fake.get::<ServiceAccount>("kube-system", "helm-web").is_none());
    stop.cancel();
}

#[tokio::test]
async fn thousands_of_secrets_with_values_take_one_watch_and_each_counts() {
    let (fake, stop) = (FakeApi::new(), CancellationToken::new());
    let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
    let context = Context::new(fake.client(), Informers::new(fake.client()), config, stop.clone());
    start_now(&context, settings(fake.client()));
    let before = context.informers.count();
    let named: Vec<_> = (0..2_000).map(|n| json!({"name": format!("s{n}"), "keys": ["k"]})).collect();
    fake.put(&chart("kube-system", json!({"chart": "nginx", "valuesSecrets": named}))).unwrap();
    let job = |f: &FakeApi| f.get::<Job>("kube-system", "helm-install-web");
    fake.wait_for(job).await.expect("a job installs it");
    assert_eq!(context.informers.count(), before + 1);
    let secret = json!({"metadata": {"name": "s7", "namespace": "kube-system"}, "data": {"k": "YQ=="}});
    fake.put(&serde_json::from_value::<Secret>(secret).unwrap()).unwrap();
    let is_leaving = |f: &FakeApi| job(f).filter(|job| job.metadata.deletion_timestamp.is_some());
    fake.wait_for(is_leaving).await.expect("another job takes its place");
    stop.cancel();
}

#[tokio::test(start_paused = true)]
async fn nothing_is_upgraded_because_values_are_not_known_yet() {
    let fake = FakeApi::new();
    let start = || {
        let stop = CancellationToken::new();
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        start_now(
            &Context::new(fake.client(), Informers::new(fake.client()), config, stop.clone()),
            settings(fake.client()),
        );
        stop
    };
    let secret = json!({"metadata": {"name": "s", "namespace": "kube-system"}, "data": {"k": "YQ=="}});
    fake.put(&serde_json::from_value::<Secret>(secret).unwrap()).unwrap();
    let named = json!([{"name": "s", "keys": ["k"]}]);
    fake.put(&chart("kube-system", json!({"chart": "nginx", "valuesSecrets": named}))).unwrap();
    let former = start();
    let job = |f: &FakeApi| f.get::<Job>("kube-system", "helm-install-web");
    fake.wait_for(job).await.expect("a job installs it");
    former.cancel();
    for _ in 0..1000 {
        fake.fail_once("GET", "/secrets", Failure::new(503, "ServiceUnavailable", "the server is starting"));
    }
    let stop = start();
    tokio::time::sleep(Duration::from_secs(30)).await;
    assert!(job(&fake).is_some_and(|job| job.metadata.deletion_timestamp.is_none()));
    stop.cancel();
}

#[tokio::test]
async fn a_chart_that_is_refused_later_loses_its_rights() {
    let (fake, stop) = (FakeApi::new(), CancellationToken::new());
    let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
    let context = Context::new(fake.client(), Informers::new(fake.client()), config, stop.clone());
    start_now(&context, settings(fake.client()));
    fake.put(&chart("kube-system", json!({"chart": "nginx"}))).unwrap();
    let installed =
        |f: &FakeApi| f.get::<HelmChart>("kube-system", "web").filter(|web| !web.status.job_name.is_empty());
    let mut web = fake.wait_for(installed).await.expect("its status names the job");
    let rights = |f: &FakeApi| {
        let account = f.get::<ServiceAccount>("kube-system", "helm-web").is_some();
        (account, f.get::<ClusterRoleBinding>("", "helm-kube-system-web").is_some())
    };
    assert_eq!(rights(&fake), (true, true));
    web.spec.helm_version = "v2".to_owned();
    fake.put(&web).unwrap();
    fake.wait_for(refused).await.expect("its status says why");
    assert_eq!(rights(&fake), (false, false));
    assert!(fake.get::<Job>("kube-system", "helm-install-web").is_none());
    stop.cancel();
}

/// Once the status of the chart says so.
fn refused(fake: &FakeApi) -> Option<()> {
    let status = fake.get::<HelmChart>("kube-system", "web")?.status;
    status.conditions.iter().any(|one| one.reason == "UnsupportedVersion").then_some(())
}

#[tokio::test]
async fn what_has_no_more_than_the_name_stays_when_a_chart_is_refused() {
    let (fake, stop) = (FakeApi::new(), CancellationToken::new());
    let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
    let context = Context::new(fake.client(), Informers::new(fake.client()), config, stop.clone());
    start_now(&context, settings(fake.client()));
    let others = |name: &str| json!({"metadata": {"name": name, "namespace": "kube-system"}});
    fake.put(&serde_json::from_value::<ServiceAccount>(others("helm-web")).unwrap()).unwrap();
    fake.put(&serde_json::from_value::<Job>(others("helm-install-web")).unwrap()).unwrap();
    fake.put(&chart("kube-system", json!({"chart": "nginx", "helmVersion": "v2"}))).unwrap();
    fake.wait_for(refused).await.expect("its status says why");
    assert!(fake.get::<ServiceAccount>("kube-system", "helm-web").is_some());
    assert!(fake.get::<Job>("kube-system", "helm-install-web").is_some());
    stop.cancel();
}

#[tokio::test]
async fn a_secret_that_has_no_more_than_the_name_is_not_overwritten() {
    let (fake, stop) = (FakeApi::new(), CancellationToken::new());
    let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
    let context = Context::new(fake.client(), Informers::new(fake.client()), config, stop.clone());
    start_now(&context, settings(fake.client()));
    let metadata = json!({"name": "chart-values-web", "namespace": "kube-system"});
    let secret: Secret = serde_json::from_value(json!({"metadata": metadata, "data": {"own": "YQ=="}})).unwrap();
    fake.put(&secret).unwrap();
    fake.put(&chart("kube-system", json!({"chart": "nginx"}))).unwrap();
    let told = |f: &FakeApi| {
        let status = f.get::<HelmChart>("kube-system", "web")?.status;
        status.conditions.into_iter().find(|one| one.reason == "Job create failed")
    };
    let told = fake.wait_for(told).await.expect("its status says why");
    assert!(told.message.contains("was not made for this chart"), "{}", told.message);
    assert_eq!(fake.get::<Secret>("kube-system", "chart-values-web").unwrap().data, secret.data);
    stop.cancel();
}
