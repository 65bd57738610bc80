//! Recognizes the manifests that k3s packages. They come along when a k3s manifests directory is copied, and would
//! conflict with rk's built-in components.

use std::path::Path;

/// A path suffix and a string that the file contains in every k3s version. The name alone could also be a user's file.
const FILES: [(&str, &str); 12] = [
    ("ccm.yaml", "k3s-cloud-controller-manager"),
    ("coredns.yaml", "coredns-coredns:"),
    ("local-storage.yaml", "rancher/local-path-provisioner:"),
    ("metrics-server/aggregated-metrics-reader.yaml", "system:aggregated-metrics-reader"),
    ("metrics-server/auth-delegator.yaml", "metrics-server:system:auth-delegator"),
    ("metrics-server/auth-reader.yaml", "metrics-server-auth-reader"),
    ("metrics-server/metrics-apiservice.yaml", "v1beta1.metrics.k8s.io"),
    ("metrics-server/metrics-server-deployment.yaml", "rancher/"),
    ("metrics-server/metrics-server-service.yaml", "metrics-server"),
    ("metrics-server/resource-reader.yaml", "system:metrics-server"),
    ("rolebindings.yaml", "kube-apiserver-kubelet-admin"),
    ("traefik.yaml", "%{KUBERNETES_API}%/static/charts/traefik"),
];

pub(super) fn is_k3s_packaged(file: &Path, text: &str) -> bool {
    FILES.iter().any(|(name, part)| file.ends_with(name) && text.contains(part))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_files_with_the_same_name_are_not_matched() {
        let ask = |name: &str, text: &str| is_k3s_packaged(&Path::new("/m").join(name), text);
        let chart = "spec:\n  chart: https://%{KUBERNETES_API}%/static/charts/traefik-39.0.501.tgz\n";
        assert!(ask("traefik.yaml", chart) && ask("copied/traefik.yaml", chart));
        assert!(!ask("traefik.yaml", "kind: HelmChartConfig\n") && !ask("my-traefik.yaml", chart));
        let service = "kind: Service\nmetadata: {name: metrics-server}\n";
        assert!(ask("metrics-server/metrics-server-service.yaml", service));
        assert!(!ask("metrics-server-service.yaml", service));
    }
}
