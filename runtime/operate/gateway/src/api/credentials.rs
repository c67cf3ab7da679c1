//! `/v1/credentials`: list, show, create, change, rotate, revoke.

use std::time::Duration;

use axum::http::{StatusCode, header};
use tidings_api::routes::{
    CreateCredential, ListCredentials, RevokeCredential, RotateCredential, SetPermissions,
    ShowCaller, ShowCredential,
};
use tidings_api::{
    CallerInfo, CredentialInfo, IssuedCredential, NewCredential, NewPermissions, RotateRequest,
};
use tidings_types::credential::Permissions;

use crate::api::{Api, ApiResult, Call, json, ok, untyped};
use crate::identity::Identity;
use crate::params::credential;

pub(crate) async fn caller(_: Api, call: Call<ShowCaller>) -> ApiResult<CallerInfo> {
    let Identity { name, permissions } = call.request.identity();
    ok(&CallerInfo { name: name.map(String::from), permissions: permissions.into() })
}

pub(crate) async fn list(api: Api, _: Call<ListCredentials>) -> ApiResult<Vec<CredentialInfo>> {
    ok(&api.admin().credentials().await?)
}

pub(crate) async fn show(api: Api, call: Call<ShowCredential>) -> ApiResult<CredentialInfo> {
    ok(&api.admin().credential(&credential(call.path.name)?).await?)
}

pub(crate) async fn create(api: Api, call: Call<CreateCredential>) -> ApiResult<IssuedCredential> {
    let NewCredential { name, consume, publish, publish_rate, role } =
        api.read_json(call.request).await?;
    let created = api
        .admin()
        .create_credential(&name, Permissions { consume, publish, publish_rate, role })
        .await?;
    with_secret(StatusCode::CREATED, &created)
}

pub(crate) async fn set_permissions(
    api: Api,
    call: Call<SetPermissions>,
) -> ApiResult<CredentialInfo> {
    let (name, NewPermissions { consume, publish, publish_rate, role }) =
        (credential(call.path.name)?, api.read_json(call.request).await?);
    ok(&api
        .admin()
        .set_permissions(&name, Permissions { consume, publish, publish_rate, role })
        .await?)
}

pub(crate) async fn rotate(api: Api, call: Call<RotateCredential>) -> ApiResult<IssuedCredential> {
    let (name, RotateRequest { keep_old_ms }) =
        (credential(call.path.name)?, api.read_json(call.request).await?);
    let rotated = api.admin().rotate_credential(&name, Duration::from_millis(keep_old_ms)).await?;
    with_secret(StatusCode::OK, &rotated)
}

pub(crate) async fn revoke(api: Api, call: Call<RevokeCredential>) -> ApiResult<CredentialInfo> {
    ok(&api.admin().revoke_credential(&credential(call.path.name)?).await?)
}

/// A response that no cache may keep.
fn with_secret(status: StatusCode, issued: &IssuedCredential) -> ApiResult<IssuedCredential> {
    untyped(([(header::CACHE_CONTROL, "no-store")], json(status, issued)?))
}
