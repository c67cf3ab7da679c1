//! `/v1/credentials`: list, show, create, change, rotate, revoke.

use std::num::NonZeroU64;
use std::time::Duration;

use axum::http::StatusCode;
use tidings_api::error_codes;
use tidings_api::routes::{
    CreateCredential, ListCredentials, RevokeCredential, RotateCredential, SetExpiry,
    SetPermissions, ShowCaller, ShowCredential,
};
use tidings_api::{
    CallerInfo, CredentialInfo, IssuedCredential, NewCredential, NewExpiry, NewPermissions,
    RotateRequest, time_text,
};
use tidings_types::credential::Permissions;

use crate::api::{Api, ApiResult, Call, Reply, json, ok};
use crate::consumer::wrong;
use crate::identity::Identity;
use crate::params::credential;
use crate::problem::Problem;

/// The longest lifetime of a credential: a hundred years. A larger number is rather a mistake of the unit.
const LIFETIME_MS_MAX: u64 = 100 * 365 * 24 * 3_600 * 1_000;

pub(crate) async fn caller(api: Api, call: Call<ShowCaller>) -> ApiResult<CallerInfo> {
    let caller = call.request.caller();
    let credential = caller.sent_secret().and_then(|secret| api.handle().authenticate(secret));
    let expires_at = credential.and_then(|it| it.expiry).map(|expiry| time_text(expiry.at_ms));
    let Identity { name, permissions } = call.request.identity();
    ok(&CallerInfo { name: name.map(String::from), expires_at, permissions: permissions.into() })
}

pub(crate) async fn list(api: Api, _: Call<ListCredentials>) -> ApiResult<Vec<CredentialInfo>> {
    ok(&api.admin().credentials().list().await?)
}

pub(crate) async fn show(api: Api, call: Call<ShowCredential>) -> ApiResult<CredentialInfo> {
    ok(&api.admin().credentials().get(&credential(call.path.name)?).await?)
}

pub(crate) async fn create(api: Api, call: Call<CreateCredential>) -> ApiResult<IssuedCredential> {
    let NewCredential { name, consume, publish, own, publish_rate, role, expires_in_ms } =
        api.read_json(call.request).await?;
    let permissions = Permissions { consume, publish, own, publish_rate, role };
    let created =
        api.admin().credentials().create(&name, permissions, lifetime(expires_in_ms)?).await?;
    json(StatusCode::CREATED, &created).map(Reply::uncached)
}

pub(crate) async fn set_permissions(
    api: Api,
    call: Call<SetPermissions>,
) -> ApiResult<CredentialInfo> {
    let name = credential(call.path.name)?;
    let NewPermissions { consume, publish, own, publish_rate, role } =
        api.read_json(call.request).await?;
    ok(&api
        .admin()
        .credentials()
        .set_permissions(&name, Permissions { consume, publish, own, publish_rate, role })
        .await?)
}

pub(crate) async fn set_expiry(api: Api, call: Call<SetExpiry>) -> ApiResult<CredentialInfo> {
    let name = credential(call.path.name)?;
    let NewExpiry { expires_in_ms, cancel_expiry } = api.read_json(call.request).await?;
    if expires_in_ms.is_some() == cancel_expiry {
        return Err(wrong("send exactly one of expires_in_ms and cancel_expiry"));
    }
    ok(&api.admin().credentials().set_expiry(&name, lifetime(expires_in_ms)?).await?)
}

pub(crate) async fn rotate(api: Api, call: Call<RotateCredential>) -> ApiResult<IssuedCredential> {
    let name = credential(call.path.name)?;
    let RotateRequest { keep_old_ms } = api.read_json(call.request).await?;
    let rotated =
        api.admin().credentials().rotate(&name, Duration::from_millis(keep_old_ms)).await?;
    ok(&rotated).map(Reply::uncached)
}

pub(crate) async fn revoke(api: Api, call: Call<RevokeCredential>) -> ApiResult<CredentialInfo> {
    ok(&api.admin().credentials().revoke(&credential(call.path.name)?).await?)
}

fn lifetime(expires_in_ms: Option<NonZeroU64>) -> Result<Option<Duration>, Problem> {
    let Some(lifetime_ms) = expires_in_ms.map(NonZeroU64::get) else { return Ok(None) };
    if lifetime_ms > LIFETIME_MS_MAX {
        let detail = format!("expires_in_ms is {lifetime_ms}; choose 1 to {LIFETIME_MS_MAX}");
        return Err(Problem::new(error_codes::WRONG_SHAPE, detail));
    }
    Ok(Some(Duration::from_millis(lifetime_ms)))
}
