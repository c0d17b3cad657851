// The paths at which the Phoenix sockets upgrade.

export const AGENT = "/socket/agent/websocket";
export const HIRER = "/socket/hirer/websocket";
export const MAIN = "/socket/websocket";
export const USER = "/user_socket/websocket";
export const BARE_USER = "/user_socket";
