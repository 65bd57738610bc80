//! A macro that implements the k8s-openapi traits for custom resource structs, for use with clients and informers.

/// `custom_resources! { "GROUP": NAME, "VERSION", "PLURAL", SCOPE; … }`. The kind has the name of the struct.
macro_rules! custom_resources {
    ($group:literal: $($name:ident, $version:literal, $plural:literal, $scope:ident;)+) => {$(
        impl k8s_openapi::Resource for $name {
            const API_VERSION: &'static str = concat!($group, "/", $version);
            const GROUP: &'static str = $group;
            const KIND: &'static str = stringify!($name);
            const VERSION: &'static str = $version;
            const URL_PATH_SEGMENT: &'static str = $plural;
            type Scope = k8s_openapi::$scope;
        }

        impl k8s_openapi::Metadata for $name {
            type Ty = k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

            fn metadata(&self) -> &Self::Ty {
                &self.metadata
            }

            fn metadata_mut(&mut self) -> &mut Self::Ty {
                &mut self.metadata
            }
        }
    )+};
}

pub(crate) use custom_resources;
