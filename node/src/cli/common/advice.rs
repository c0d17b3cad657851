//! Suggests how to fix a failed request. The advice is printed below the server's error message.

use muster_agents::http_client::{NOT_MUSTER, RequestError};

pub fn advice_for_error(error: &RequestError) -> Option<&'static str> {
    Some(match error {
        RequestError::Token | RequestError::DotSegment => return None,
        RequestError::Incompatible { .. } => {
            "Check that --url or MUSTER_URL is the address of the node that you mean, without a path."
        }
        RequestError::Address(_) => {
            "Set --url or MUSTER_URL to a URL such as http://127.0.0.1:4000. If the command \
             includes an id, check the id for invalid characters."
        }
        RequestError::Unreachable { why, .. } if why.contains("certificate") => {
            "The node's TLS certificate was not accepted. In the URL, use a host name that the \
             certificate lists. If a private CA issued the certificate, pass the CA's certificate with \
             --ca FILE."
        }
        RequestError::Unreachable { why, .. } if why.contains("the proxy") => {
            "Check HTTP_PROXY, HTTPS_PROXY and ALL_PROXY, or add the node's host to NO_PROXY."
        }
        RequestError::Unreachable { .. } => {
            "Start a node with `muster serve`, or set --url or MUSTER_URL to the URL of a running node. \
             Also check whether the node uses http:// or https://."
        }
        RequestError::Refused { status, message } => match status {
            401 if message != NOT_MUSTER => {
                "Pass a valid token with --token or MUSTER_ADMIN_TOKEN. When the node first started, it \
                 printed the operator token or wrote it to the file operator-token in the data directory."
            }
            403 => {
                "Check the id. Then use --token to pass the operator token, or a token of the owner that \
                 has the required scope."
            }
            404 if message.starts_with("NOT_FOUND") => {
                "Check the id: `muster agents`, `muster tasks`, `muster keys` and `muster user list` show what this token can see."
            }
            ..=399 | 401 | 404 | 405 => {
                "Check that --url or MUSTER_URL is the address of a Muster node, without a path."
            }
            409 => {
                "Check the current state with `muster tasks` or `muster agents`. Add --help to see what \
                 the command requires."
            }
            429 => "Wait a minute and try again.",
            500.. => {
                "Try again. If the error persists, read the node's log and run `muster doctor` on the \
                 node's machine."
            }
            _ => "Correct the value and try again. Add --help to list the command's options.",
        },
    })
}
