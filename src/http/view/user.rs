//! The page's user: its name and rights, and the login.

use super::super::auth::{Access, unauthorized};
use crate::users::User;
use axum::{
    Extension, Json,
    response::{IntoResponse, Redirect, Response},
};
use serde::Serialize;
use std::sync::Arc;

/// The response of `/view/user`. The page leaves out the sections that the user may not see.
#[derive(Serialize)]
pub(super) struct PageUser {
    name: String,
    statistics: bool,
    all_keys: bool,
}

pub(super) async fn rights(Extension(user): Extension<Arc<User>>) -> Json<PageUser> {
    let rules = user.rules();
    Json(PageUser {
        name: String::from_utf8_lossy(user.name()).into_owned(),
        statistics: Access::Statistics.is_allowed(&rules),
        all_keys: Access::Keys.is_allowed(&rules),
    })
}

/// Serves `/login`, which makes a browser ask for credentials although `default` needs none.
pub(super) async fn log_in(Extension(user): Extension<Arc<User>>) -> Response {
    if *user.name() == "default" && user.rules().is_open() {
        return unauthorized("log in with a user's name and password\n");
    }
    Redirect::to("/").into_response()
}
