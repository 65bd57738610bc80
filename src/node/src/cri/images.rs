//! The image service.

use client::format_error;
use jiff::Timestamp;
use runtime::{Auth, ImageError, ImageRecord, ImageRef, block_in_place};
use serde_json::json;

use super::proto::{self, AuthConfig, ImageRequest};
use super::stats::value;
use super::{Cri, nanoseconds, verbose_info};
use crate::grpc::{Code, Status};

/// Linux's limit on a user name. A list has the names of all images, and each image chooses its own.
const MAX_USER_NAME_CHARS: usize = 256;

impl From<ImageError> for Status {
    fn from(error: ImageError) -> Status {
        let code = match error {
            ImageError::NotFound(_) | ImageError::NotPresent(_) => Code::NOT_FOUND,
            ImageError::Reference(_) => Code::INVALID_ARGUMENT,
            _ => Code::UNKNOWN,
        };
        Status::new(code, format_error(&error))
    }
}

fn describe(image: ImageRecord) -> proto::Image {
    let user = image.config.user.split(':').next().unwrap_or_default();
    let uid = user.parse().ok().map(|value| proto::Int64Value { value });
    proto::Image {
        username: if uid.is_some() { String::new() } else { user.chars().take(MAX_USER_NAME_CHARS).collect() },
        uid,
        id: image.id,
        repo_tags: image.names,
        repo_digests: image.repo_digests,
        size: image.size,
        pinned: image.pinned,
    }
}

fn credentials(config: AuthConfig) -> Result<Auth, Status> {
    let AuthConfig { username, password, auth, identity_token, registry_token } = config;
    Ok(if !username.is_empty() {
        Auth::Basic { username, password }
    } else if !identity_token.is_empty() {
        Auth::IdentityToken(identity_token)
    } else if !registry_token.is_empty() {
        Auth::Bearer(registry_token)
    } else if !auth.is_empty() {
        let invalid = || Status::new(Code::INVALID_ARGUMENT, "auth must be USER:PASSWORD in base64");
        Auth::from_docker(&auth).ok_or_else(invalid)?
    } else {
        Auth::Anonymous
    })
}

impl Cri {
    fn find_image(&self, request: ImageRequest) -> Option<ImageRecord> {
        self.runtime.images().get(&request.image?.image)
    }

    pub(super) fn list_images(&self, request: proto::ListImagesRequest) -> proto::ListImagesResponse {
        let filter = request.filter.filter(|filter| filter.image.as_ref().is_some_and(|spec| !spec.image.is_empty()));
        if let Some(filter) = filter {
            return proto::ListImagesResponse { images: self.find_image(filter).into_iter().map(describe).collect() };
        }

        // The configurations can be large, so they are read one at a time.
        let store = self.runtime.images();
        let images = store.list_without_config().into_iter().filter_map(|image| store.get(&image.id));
        proto::ListImagesResponse { images: block_in_place::run(|| images.map(describe).collect()) }
    }

    /// The response for a missing image is empty.
    pub(super) fn inspect_image(&self, request: ImageRequest) -> proto::ImageStatusResponse {
        let is_verbose = request.verbose;
        let Some(image) = self.find_image(request) else { return proto::ImageStatusResponse::default() };
        let info = verbose_info(is_verbose, || {
            let config = &image.config;
            let config = json!({
                "User": config.user,
                "Env": config.env,
                "Entrypoint": config.entrypoint,
                "Cmd": config.cmd,
                "WorkingDir": config.working_dir,
                "Labels": config.labels,
                "StopSignal": config.stop_signal,
                "Volumes": config.volumes.iter().map(|path| (path.clone(), json!({}))).collect::<serde_json::Map<_, _>>(),
            });
            json!({"imageSpec": {"config": config, "rootfs": {"type": "layers", "diff_ids": image.diff_ids}}})
        });
        proto::ImageStatusResponse { image: Some(describe(image)), info }
    }

    pub(super) async fn pull_image(
        &self,
        request: proto::PullImageRequest,
    ) -> Result<proto::PullImageResponse, Status> {
        let name: ImageRef = request.image.unwrap_or_default().image.parse().map_err(ImageError::from)?;
        let image = self.runtime.images().pull(&name, &credentials(request.auth.unwrap_or_default())?, |_| ()).await?;
        self.puller.notify_changed();
        Ok(proto::PullImageResponse { image_ref: image.id })
    }

    /// Removes the image with all its names. Containers that use it keep its layers.
    pub(super) fn remove_image(&self, request: ImageRequest) -> Result<(), Status> {
        let Some(image) = self.find_image(request) else { return Ok(()) };
        match block_in_place::run(|| self.runtime.images().remove(&image.id)) {
            Ok(()) | Err(ImageError::NotPresent(_)) => self.puller.notify_changed(),
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    pub(super) fn file_system_id(&self) -> proto::FilesystemIdentifier {
        proto::FilesystemIdentifier { mountpoint: self.runtime.root().display().to_string() }
    }

    pub(super) fn image_file_system(&self) -> Result<proto::ImageFsInfoResponse, Status> {
        let usage = block_in_place::run(|| self.runtime.images().fs_usage());
        let (used, ..) =
            usage.map_err(|error| Status::new(Code::UNKNOWN, format!("cannot measure images: {error}")))?;
        let usage = proto::FilesystemUsage {
            timestamp: nanoseconds(Timestamp::now()),
            fs_id: Some(self.file_system_id()),
            used_bytes: value(used),
            inodes_used: None,
        };
        Ok(proto::ImageFsInfoResponse { image_filesystems: vec![usage] })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_each_form_of_credentials() {
        let basic = Ok(Auth::Basic { username: "a".into(), password: "b".into() });
        let none = AuthConfig::default;
        assert_eq!(credentials(AuthConfig { username: "a".into(), password: "b".into(), ..none() }), basic);
        assert_eq!(credentials(AuthConfig { auth: "YTpi".into(), ..none() }), basic);
        assert_eq!(credentials(AuthConfig { registry_token: "t".into(), ..none() }), Ok(Auth::Bearer("t".into())));
        assert_eq!(credentials(none()), Ok(Auth::Anonymous));
        assert!(credentials(AuthConfig { auth: "a:b".into(), ..none() }).is_err());
    }
}
