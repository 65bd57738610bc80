//! Deprecated names from earlier releases. The modules that had them re-export them. New code must not use them.

/// Former items of [`crate::names`].
pub(crate) mod in_names {
    use crate::names::{Messages, dns1035_label, without_dash};

    /// The former rule for Service names: an RFC 1035 label.
    #[deprecated(note = "use `label` for Service names, or `dns1035_label`")]
    pub fn label_1035(name: &str, prefix: bool) -> Messages {
        dns1035_label(&without_dash(name, prefix))
    }
}

/// Former items of [`crate::strategy::admission`].
pub(crate) mod in_strategy_admission {
    #[deprecated(note = "moved to `strategy::policies`")]
    pub use crate::strategy::policies::{ValidatingAdmissionPolicyBindingRules, ValidatingAdmissionPolicyRules};
}

#[deprecated(note = "use `objects::admission_cel`")]
pub use crate::admission_cel as policies;
#[deprecated(note = "use `objects::crd_summary`")]
pub use crate::crd_summary as definitions;

/// Former items of [`crate::admission_cel`].
pub(crate) mod in_admission_cel {
    #[deprecated(note = "use `objects::admission_cel::ResultType`")]
    pub use crate::admission_cel::ResultType as Wanted;
}

/// Former items of [`crate::defaults::pod`].
pub(crate) mod in_defaults_pod {
    #[deprecated(note = "use `objects::defaults::pod::pod_level_resources`")]
    pub use crate::defaults::pod::pod_level_resources as whole_pod;
}

/// Former items of [`crate::devices`].
pub(crate) mod in_devices {
    use k8s_openapi::api::core::v1::{Pod, PodResourceClaim};
    use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceClaimConsumerReference};
    use k8s_openapi::api::scheduling::v1beta1::PodGroup;

    use crate::devices::{ClaimError, Reference, pod_claims};

    #[deprecated(note = "use `objects::devices::EXTENDED_RESOURCES_ANNOTATION`")]
    pub use crate::devices::EXTENDED_RESOURCES_ANNOTATION as UNITS_OF;
    #[deprecated(note = "use `objects::devices::blocks_allocation`")]
    pub use crate::devices::blocks_allocation as repels;
    #[deprecated(note = "use `objects::devices::device_requests`")]
    pub use crate::devices::device_requests as wanted;

    #[deprecated(note = "use `objects::devices::pod_claims::reference`")]
    pub fn reference(pod: &Pod, claim: &PodResourceClaim) -> Result<Option<Reference>, ClaimError> {
        pod_claims::reference(pod, claim)
    }

    #[deprecated(note = "use `objects::devices::pod_claims::awaits_claims`")]
    pub fn awaits_claims(pod: &Pod) -> bool {
        pod_claims::awaits_claims(pod)
    }

    #[deprecated(note = "use `objects::devices::pod_claims::check_owner`")]
    pub fn check_owner(pod: &Pod, claim: &ResourceClaim) -> Result<(), ClaimError> {
        pod_claims::check_owner(pod, claim)
    }

    #[deprecated(note = "use `objects::devices::pod_claims::group_name`")]
    pub fn group_name(pod: &Pod) -> Option<&str> {
        pod_claims::group_name(pod)
    }

    #[deprecated(note = "use `objects::devices::pod_claims::may_use`")]
    pub fn may_use(pod: &Pod, claim: &ResourceClaim) -> bool {
        pod_claims::may_use(pod, claim)
    }

    #[deprecated(note = "use `objects::devices::pod_claims::user`")]
    pub fn user(pod: &Pod, group: Option<&PodGroup>, claim: &str) -> ResourceClaimConsumerReference {
        pod_claims::user(pod, group, claim)
    }

    #[deprecated(note = "use `objects::devices::pod_claims::consumer`")]
    pub fn consumer(pod: &Pod) -> ResourceClaimConsumerReference {
        pod_claims::consumer(pod)
    }
}

/// Former items of [`crate::gateway`].
pub(crate) mod in_gateway {
    #[deprecated(note = "use `objects::gateway::CLOSED_PORTS_ANNOTATION`")]
    pub use crate::gateway::CLOSED_PORTS_ANNOTATION as CLOSED;
    #[deprecated(note = "use `objects::gateway::INGRESS_DISABLED_LABEL`")]
    pub use crate::gateway::INGRESS_DISABLED_LABEL as LEFT_OUT;
}

/// Former items of [`crate::load_balancers`].
pub(crate) mod in_load_balancers {
    #[deprecated(note = "use `objects::load_balancers::AnnouncerCandidates`")]
    pub use crate::load_balancers::AnnouncerCandidates as Doors;
    #[deprecated(note = "use `objects::load_balancers::EndpointNodes`")]
    pub use crate::load_balancers::EndpointNodes as Homes;
    #[deprecated(note = "use `objects::load_balancers::REASON_NODE_ADDRESSES`")]
    pub use crate::load_balancers::REASON_NODE_ADDRESSES as OF_NODES;
    #[deprecated(note = "use `objects::load_balancers::REASON_POOL_ADDRESS`")]
    pub use crate::load_balancers::REASON_POOL_ADDRESS as OF_POOL;
    #[deprecated(note = "use `objects::load_balancers::TAKEN_PORTS_ANNOTATION`")]
    pub use crate::load_balancers::TAKEN_PORTS_ANNOTATION as TAKEN;
    #[deprecated(note = "use `objects::load_balancers::is_gateway_service`")]
    pub use crate::load_balancers::is_gateway_service as is_entrance;
}

/// Former items of [`crate::local_volumes`].
pub(crate) mod in_local_volumes {
    #[deprecated(note = "use `objects::local_volumes::DIRECTORY`")]
    pub use crate::local_volumes::DIRECTORY as FOLDER;
    #[deprecated(note = "use `objects::local_volumes::non_empty_value`")]
    pub use crate::local_volumes::non_empty_value as note;
}

/// Former items of [`crate::nesting`].
pub(crate) mod in_nesting {
    #[deprecated(note = "use `objects::nesting::too_deep_path`")]
    pub use crate::nesting::too_deep_path as place;
}

/// Former items of [`crate::pods`].
pub(crate) mod in_pods {
    #[deprecated(note = "use `objects::pods::STATIC_POD_UID_LENGTH`")]
    pub use crate::pods::STATIC_POD_UID_LENGTH as FILE_UID_LENGTH;
    #[deprecated(note = "use `objects::pods::immutable_annotation`")]
    pub use crate::pods::immutable_annotation as lasting_annotation;
    #[deprecated(note = "use `objects::pods::is_static_pod_uid`")]
    pub use crate::pods::is_static_pod_uid as is_of_file;
}

/// Former items of [`crate::references`].
pub(crate) mod in_references {
    #[deprecated(note = "use `objects::references::api_object_reference`")]
    pub use crate::references::api_object_reference as of_api;
}

/// Former items of [`crate::resources`].
pub(crate) mod in_resources {
    #[deprecated(note = "use `objects::resources::effective_spec`")]
    pub use crate::resources::effective_spec as taken;
}

/// Former items of [`crate::strategy`].
pub(crate) mod in_strategy {
    #[deprecated(note = "use `objects::strategy::KindProperties`")]
    pub use crate::strategy::KindProperties as Facts;
}

/// Former items of [`crate::strategy::extensions`].
pub(crate) mod in_strategy_extensions {
    #[deprecated(note = "use `objects::strategy::extensions::crd_finalizer`")]
    pub use crate::strategy::extensions::crd_finalizer as removal;
}

/// Former items of [`crate::validation`].
pub(crate) mod in_validation {
    #[deprecated(note = "use `objects::validation::webhook_client_config`")]
    pub use crate::validation::webhook_client_config as callout;
}

/// Former items of [`crate::validation::webhook_client_config`].
pub(crate) mod in_validation_webhook_client_config {
    #[deprecated(note = "use `objects::validation::webhook_client_config::validate_endpoint`")]
    pub use crate::validation::webhook_client_config::validate_endpoint as place;
}

/// Former items of [`crate::volumes`].
pub(crate) mod in_volumes {
    #[deprecated(note = "use `objects::volumes::VolumeMatcher`")]
    pub use crate::volumes::VolumeMatcher as Seeker;
    #[deprecated(note = "use `objects::volumes::requested_class`")]
    pub use crate::volumes::requested_class as asked_class;
}

/// Former names of methods and associated constants.
mod methods {
    use crate::admission_cel::Scope;
    use crate::endpoints::SlicesByService;
    use crate::schema::Findings;
    use crate::schema::Rules;
    use crate::schema::Schema;
    use k8s_openapi::api::core::v1::Service;
    use k8s_openapi::api::discovery::v1::EndpointSlice;
    use serde_json::Value;

    impl Scope {
        #[deprecated(note = "use `for_mutation`")]
        pub fn making_objects(self) -> Scope {
            self.for_mutation()
        }
    }

    impl<'a> SlicesByService<'a> {
        #[deprecated(note = "use `for_service`")]
        pub fn of<'s>(&'s self, service: &'s Service) -> &'s [&'a EndpointSlice] {
            self.for_service(service)
        }
    }

    impl Rules {
        #[deprecated(note = "use `evaluate`")]
        pub fn judge(&self, object: &Value, old: Option<&Value>, schema: &Schema) -> Findings {
            self.evaluate(object, old, schema)
        }
    }
}

impl crate::strategy::Draft {
    #[deprecated(note = "use `tree_mut`")]
    pub fn tree(&mut self) -> Result<&mut serde_json::Value, crate::status::Status> {
        self.tree_mut()
    }

    #[deprecated(note = "`tree_mut` does this")]
    pub fn forget_type(&mut self) {}

    #[deprecated(note = "use `tree_mut`")]
    pub fn typed_mut<T: serde::Serialize + serde::de::DeserializeOwned + std::any::Any + Send + Sync>(
        &mut self,
    ) -> Result<&mut T, crate::status::Status> {
        self.decode()
    }
}
