//! Reads credentials and origins for [`crate::fuzzing`].
//!
//! Invariant: no secret and no hash leaves this file.

use hyper::HeaderMap;

use super::{browser, credentials};
use crate::http::parameters::RequestParameters;

pub(crate) fn shows_secret(headers: &HeaderMap, parameters: &RequestParameters) -> bool {
    let _ = (browser::is_from_other_origin(headers), browser::is_from_page(headers));
    credentials::secret_hash(headers, parameters).is_some()
}
