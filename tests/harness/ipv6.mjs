// Whether tests can use IPv6 here. Many containers have none.

import os from "node:os";

const addresses = Object.values(os.networkInterfaces()).flat();

/** The reason to skip a test that needs `::1`, or false. */
export const WITHOUT_IPV6 = !addresses.some(({ address }) => address === "::1") && "this machine has no IPv6";
