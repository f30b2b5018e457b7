// Lists the transactions of a period, shows one, and undoes one, several or the period.

import { undoView } from "../dialogs/undo.js";
import { now } from "../lib/api.js";
import { Connection } from "../lib/connection.js";
import { fill, h } from "../lib/dom.js";
import { count, dateTime, number } from "../lib/format.js";
import { field, form, input } from "../lib/forms.js";
import { changedTables, listOf, moment, showJob, summary } from "../lib/row_history.js";
import { actions, badge, button, card, empty, heading, table, warning } from "../lib/ui.js";

/** @typedef {import("../lib/row_history.js").Transaction} Transaction */

const LISTED_MAX = 100;

/** @param {Transaction[]} transactions */
function described(transactions) {
  const rows = count(transactions.reduce((sum, one) => sum + one.rows, 0), "row");
  const tables = new Set(transactions.flatMap((one) => one.tables.map((counts) => counts.table)));
  const more = transactions.some((one) => one.partial) ? " or more" : "";
  return `${count(transactions.length, "transaction")} with ${rows}${more} of ${[...tables].join(", ") || "no table"}`;
}

/** @param {import("../lib/context.js").Context} context */
export default async function transactionsPage(context) {
  const [connection, place, list] = [await Connection.open(context), h("div"), h("div")];
  const showList = () => void fill(place, overview);
  addEventListener("popstate", showList, { signal: context.signal });
  connection.onchange = () => {
    fill(list);
    showList();
  };
  /** The browser's Back returns from it to the list. @param {string} title @param {...import("../lib/dom.js").Content} content */
  function showDetail(title, ...content) {
    history.pushState(null, "");
    fill(place, h(".stack", card(title, button("Back to the list", () => history.back(), "small")), content));
    scrollTo(0, 0);
  }
  /** @param {Transaction} one */
  function showTransaction(one) {
    const [rows, subject] = [h("div"), { transaction_id: one.id }];
    showJob(context, rows, "transaction", { ...connection.login, ...subject }, changedTables);
    showDetail(`Transaction ${one.xid}, committed ${dateTime(one.committed_at)}`, undoView(connection, subject, described([one])), rows);
  }
  /** @type {Set<Transaction>} */
  const chosen = new Set();
  /** @param {Transaction} one */
  function chooser(one) {
    const onchange = () => void (chosen.delete(one) || chosen.add(one));
    return h("input", { type: "checkbox", "aria-label": `Choose transaction ${one.xid}`, onchange });
  }
  function undoChosen() {
    if (!chosen.size) throw new Error("Choose the transactions in the list first.");
    const title = described([...chosen]);
    showDetail(title, undoView(connection, { transaction_ids: [...chosen].map(({ id }) => id) }, title));
  }
  /** @param {{since: string | null, until: string | null, tables: string[]}} period @param {string} title */
  function undoPeriod(period, title) {
    if (!period.since || !period.tables.length) throw new Error("List the transactions with a start and a table first.");
    showDetail(`Undo ${title}`, undoView(connection, period, title));
  }
  /** @type {Record<string, (one: any) => import("../lib/dom.js").Content>} */
  const columns = {
    Choose: chooser,
    Committed: (one) => [dateTime(one.committed_at), " ", one.ddl && badge("DDL", "warn"), h("small.muted", `xid ${one.xid}`)],
    Rows: (one) => `${number(one.rows)}${one.partial ? " or more" : ""}`,
    Tables: (/** @type {Transaction} */ one) =>
      one.tables.map((counts) => h("div", counts.table, h("small.muted", summary(counts)))),
    Actions: (one) => actions(button("Show", () => showTransaction(one), "small")),
  };
  /** @param {Record<string, any>} values */
  function search({ since, until, name }) {
    // A period that can be undone gets a fixed end, so that the undo takes no write that the list lacks.
    const period = { since: moment(since), until: moment(until) ?? (since ? new Date(now()).toISOString() : null), tables: listOf(name) };
    const [database, end] = [connection.database.value, dateTime(period.until ?? now())];
    const when = period.since ? `from ${dateTime(period.since)} to ${end}` : `in the hour before ${end}`;
    const searched = `${period.tables.join(", ") || "any table"} in ${database} ${when}`;
    chosen.clear();
    return showJob(context, list, "transactions", { database_name: database, ...period, limit: LISTED_MAX + 1 }, ({ transactions }) => {
      if (!transactions.length) return h(".card", empty("transactions", "No transactions", `None has written to ${searched}.`));
      const isCut = transactions.length > LISTED_MAX;
      const amount = isCut ? `more than ${LISTED_MAX} transactions` : count(transactions.length, "transaction");
      const buttons = [
        button("Undo the chosen…", undoChosen, "small"),
        button("Undo the period…", () => undoPeriod(period, `all writes to ${searched} (${amount})`), "small"),
      ];
      return [
        isCut && warning(`These are the ${LISTED_MAX} largest. To see the others, shorten the period or name a table.`),
        card("Largest transactions", buttons, table(transactions.slice(0, LISTED_MAX), columns)),
      ];
    });
  }
  const fields = h(
    ".fields",
    field("From", input("since", { type: "datetime-local", step: 1 }), "Empty: an hour before the end."),
    field("To", input("until", { type: "datetime-local", step: 1 }), "Empty: now."),
    field("Table", input("name", { placeholder: "All" }), "Several: separate them by commas."),
  );
  const overview = h(".stack", h(".card.padded", form(fields, "List transactions", search)), list);
  showList();
  const subtitle = `The ${LISTED_MAX} largest of a period on ${context.branch.name}. See what they did, and undo only the mistakes.`;
  return [heading("Transactions", subtitle, connection.fields), place];
}
