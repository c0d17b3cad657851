// M3. A search goes by the price of the searched capability. M8. It offers no seller that is gone.

import { amountOf, defaultPriceOf } from "../market.mjs";
import { overdue, wrong } from "./model.mjs";

/** How a search should list a seller. A metered capability has no price. */
function listingOf(seller, good) {
  const { price = defaultPriceOf(seller.setup), floor, metered } = seller.termsOf(good);
  if (metered) return { price: null, pricing: "metered" };
  return { price, pricing: floor || seller.setup.brokenOffers ? "negotiable" : "fixed" };
}

function* judgeSeller(seller, { good, maxPrice, online }, result) {
  const detail = `${seller.name} for ${good}`;
  if (!seller.termsOf(good) || seller.gone || seller.hasUnregistered(good)) {
    if (result) yield overdue("M8 a search offers a capability that is gone", detail);
    return;
  }
  if (!seller.serves(good) && result?.isOnline) yield overdue("M8 a seller is online without a worker", detail);

  const { price, pricing } = listingOf(seller, good);
  const isAffordable = !maxPrice || (price !== null && amountOf(price) <= amountOf(maxPrice));
  if (!result) {
    if (isAffordable && (!online || seller.serves(good))) yield overdue("M3 a search missed a seller", detail);
    return;
  }

  if (!isAffordable) yield wrong("M3 a search lists a seller above its limit", detail);
  if (online && !result.isOnline) yield overdue("M8 a search for online sellers lists an offline one", detail);
  if (result.price !== price || result.pricing !== pricing) {
    yield wrong("M3 a search reports another price", `${detail}: ${result.pricing} ${result.price}`);
  }
}

export function* search(model, { search: query }) {
  if (!query) return;
  for (const seller of model.parties.values()) {
    const result = query.results.find(({ party }) => party === seller.name);
    yield* judgeSeller(seller, query, result);
  }

  // Online sellers come before offline ones, and each group is sorted by itself.
  for (const isOnline of [true, false]) {
    const group = query.results.filter((result) => result.isOnline === isOnline);
    const listings = group.map(({ party }) => listingOf(model.parties.get(party), query.good));
    const prices = listings.map(({ price }) => (price === null ? Infinity : amountOf(price)));
    if (prices.some((price, place) => price < prices[place - 1])) {
      yield wrong("M3 a search is not sorted by the capability's price", query.good);
    }
  }
}
