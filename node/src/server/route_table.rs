//! Builds the node's route table from the routes of each API.
//!
//! A `Mount` is one of the URL paths at which the server accepts Phoenix sockets. An *area* is a
//! group of routes that share a name in the metrics, and a *raw* route receives its request with
//! the body unread.

use std::sync::Arc;

use muster_protocol::wire::topic::Mount;

use crate::app::App;
use crate::http::route_options::{RequestDuration, RouteOptions};
use crate::http::routes::Routes;
use crate::http::{longpoll, upgrade};
use crate::{console, hosted, mcp, protocol_endpoints, rest};

pub(super) fn routes(app: &Arc<App>) -> Routes {
    let route_builders = [
        phoenix_routes,
        rest::routes,
        protocol_endpoints::routes,
        hosted::routes,
        console::routes,
    ];

    let mut table = mcp::routes(Routes::default(), app);
    for add_routes in route_builders {
        table = add_routes(table);
    }
    table
}

fn phoenix_routes(mut routes: Routes) -> Routes {
    let socket = |mount| move |app, request, peer| upgrade::handle(app, request, mount, peer);
    let poll = |mount| move |app, request, peer| longpoll::handle(app, request, mount, peer);
    for &mount in Mount::ALL {
        routes = routes
            .current_area(
                "longpoll",
                RouteOptions {
                    duration: RequestDuration::Long,
                    ..RouteOptions::SOCKET
                },
            )
            .raw(&format!("{}/longpoll", mount.path()), poll(mount))
            .current_area("websocket", RouteOptions::SOCKET)
            .raw(&format!("{}/websocket", mount.path()), socket(mount));
    }

    routes.raw(Mount::User.path(), socket(Mount::User))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_mount_has_both_transports_and_only_the_users_has_a_bare_path() {
        let routes = phoenix_routes(Routes::default()).by_path;
        for mount in Mount::ALL {
            assert_eq!(
                routes[&format!("{}/websocket", mount.path())].name,
                "websocket"
            );
            assert_eq!(
                routes[&format!("{}/longpoll", mount.path())].name,
                "longpoll"
            );
        }

        assert_eq!(routes["/user_socket"].name, "websocket");
        assert_eq!(routes.len(), 2 * Mount::ALL.len() + 1);
    }
}
