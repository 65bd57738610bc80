//! Typed requests on one collection: the verbs of [`kube::Api`] with a single decoder.
//!
//! kube uses a different decoder for each kind of response, and each decoder is instantiated for every type and its
//! fields. That once made up half of the executable. Here [`decode`] reads every typed object from bytes, in responses
//! and in watches. Objects whose type is only known at run time go through [`kube::Api`].

mod page;
mod written;

use std::fmt;
use std::marker::PhantomData;

use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::authentication::v1::TokenRequest;
use k8s_openapi::api::core::v1::ServiceAccount;
use kube::api::{DeleteParams, GetParams, ListParams, Patch, PatchParams, PostParams};
use kube::core::{Request, request};
use kube::{Client, Error, Resource, Result};
use serde::Serialize;
use serde::de::DeserializeOwned;

pub(crate) use self::page::{Header, Page, log_undecodable};
pub use self::written::Written;

/// A client for objects of type `K` in one namespace or in all. Cheap to clone.
pub struct Api<K> {
    client: Client,
    request: Request,
    kind: PhantomData<fn() -> K>,
}

impl<K> Clone for Api<K> {
    fn clone(&self) -> Self {
        Self { client: self.client.clone(), request: self.request.clone(), kind: PhantomData }
    }
}

impl<K> fmt::Debug for Api<K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Api").field(&self.request.url_path).finish()
    }
}

impl<K: Resource<DynamicType = ()>> Api<K> {
    /// All objects of a cluster-scoped kind, or of all namespaces.
    pub fn all(client: Client) -> Self {
        Self::at(client, None)
    }

    pub fn namespaced(client: Client, namespace: &str) -> Self
    where
        K: Resource<Scope = NamespaceResourceScope>,
    {
        Self::at(client, Some(namespace))
    }

    fn at(client: Client, namespace: Option<&str>) -> Self {
        Self { client, request: Request::new(K::url_path(&(), namespace)), kind: PhantomData }
    }
}

impl<K: DeserializeOwned> Api<K> {
    pub async fn get(&self, name: &str) -> Result<K> {
        self.send_and_decode(self.request.get(name, &GetParams::default())).await
    }

    /// Returns the object, or `None` if it does not exist.
    pub async fn get_opt(&self, name: &str) -> Result<Option<K>> {
        crate::retry::optional(self.get(name).await)
    }

    /// Lists all matching objects in one response. Objects that cannot be decoded are logged and skipped.
    pub async fn list(&self, params: &ListParams) -> Result<Vec<K>> {
        let response = send(&self.client, self.request.list(params)).await?;
        let mut objects = Vec::new();
        for item in Page::parse(&response)?.items() {
            match decode(item) {
                Ok(object) => objects.push(object),
                Err(error) => {
                    let header = Header::parse(item)?;
                    log_undecodable(&header.kind, &header.key(), &error);
                }
            }
        }
        Ok(objects)
    }

    pub async fn create(&self, params: &PostParams, object: &K) -> Result<K>
    where
        K: Serialize,
    {
        self.send_and_decode(self.request.create(params, encode(object)?)).await
    }

    pub async fn replace(&self, name: &str, params: &PostParams, object: &K) -> Result<K>
    where
        K: Serialize,
    {
        self.send_and_decode(self.request.replace(name, params, encode(object)?)).await
    }

    pub async fn replace_status(&self, name: &str, params: &PostParams, object: &K) -> Result<K>
    where
        K: Serialize,
    {
        self.replace_subresource("status", name, params, object).await
    }

    pub async fn replace_subresource(&self, part: &str, name: &str, params: &PostParams, object: &K) -> Result<K>
    where
        K: Serialize,
    {
        self.send_and_decode(self.request.replace_subresource(part, name, params, encode(object)?)).await
    }

    pub async fn patch<P: Serialize + fmt::Debug>(
        &self,
        name: &str,
        params: &PatchParams,
        patch: &Patch<P>,
    ) -> Result<K> {
        self.send_and_decode(self.request.patch(name, params, patch)).await
    }

    pub async fn patch_status<P: Serialize + fmt::Debug>(
        &self,
        name: &str,
        params: &PatchParams,
        patch: &Patch<P>,
    ) -> Result<K> {
        self.send_and_decode(self.request.patch_subresource("status", name, params, patch)).await
    }

    async fn send_and_decode(&self, request: std::result::Result<http::Request<Vec<u8>>, request::Error>) -> Result<K> {
        decode(&send(&self.client, request).await?)
    }
}

/// Writes that decode only the identity and revision of the response. Use these unless you need the written object.
impl<K> Api<K> {
    pub async fn create_meta(&self, params: &PostParams, object: &K) -> Result<Written>
    where
        K: Serialize,
    {
        write(&self.client, self.request.create(params, encode(object)?)).await
    }

    pub async fn replace_meta(&self, name: &str, params: &PostParams, object: &K) -> Result<Written>
    where
        K: Serialize,
    {
        write(&self.client, self.request.replace(name, params, encode(object)?)).await
    }

    pub async fn replace_status_meta(&self, name: &str, params: &PostParams, object: &K) -> Result<Written>
    where
        K: Serialize,
    {
        write(&self.client, self.request.replace_subresource("status", name, params, encode(object)?)).await
    }

    pub async fn patch_meta<P: Serialize + fmt::Debug>(
        &self,
        name: &str,
        params: &PatchParams,
        patch: &Patch<P>,
    ) -> Result<Written> {
        write(&self.client, self.request.patch(name, params, patch)).await
    }

    pub async fn patch_status_meta<P: Serialize + fmt::Debug>(
        &self,
        name: &str,
        params: &PatchParams,
        patch: &Patch<P>,
    ) -> Result<Written> {
        write(&self.client, self.request.patch_subresource("status", name, params, patch)).await
    }
}

impl<K> Api<K> {
    /// Requests deletion of the object. The server decides whether it is removed immediately.
    pub async fn delete(&self, name: &str, params: &DeleteParams) -> Result<()> {
        send(&self.client, self.request.delete(name, params)).await.map(drop)
    }

    /// Posts to a subresource, such as a pod's `binding`, and decodes the response as `T`.
    pub async fn create_subresource<T: DeserializeOwned>(
        &self,
        part: &str,
        name: &str,
        params: &PostParams,
        body: &impl Serialize,
    ) -> Result<T> {
        decode(&send(&self.client, self.request.create_subresource(part, name, params, encode(body)?)).await?)
    }
}

impl Api<ServiceAccount> {
    /// Requests a token for the ServiceAccount.
    pub async fn create_token_request(&self, name: &str, request: &TokenRequest) -> Result<TokenRequest> {
        self.create_subresource("token", name, &PostParams::default(), request).await
    }
}

async fn send(client: &Client, request: std::result::Result<http::Request<Vec<u8>>, request::Error>) -> Result<String> {
    client.request_text(request.map_err(Error::BuildRequest)?).await
}

async fn write(
    client: &Client,
    request: std::result::Result<http::Request<Vec<u8>>, request::Error>,
) -> Result<Written> {
    Written::parse(send(client, request).await?.as_bytes())
}

fn encode(object: &impl Serialize) -> Result<Vec<u8>> {
    serde_json::to_vec(object).map_err(Error::SerdeError)
}

/// Decodes a typed object. This is the only decoder; see the module documentation.
pub(crate) fn decode<T: DeserializeOwned>(json: impl AsRef<[u8]>) -> Result<T> {
    serde_json::from_slice(json.as_ref()).map_err(Error::SerdeError)
}
