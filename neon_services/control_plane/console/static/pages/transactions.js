// Lists the transactions of a period, shows one, and undoes one, several or the period.

import { undoView } from "../dialogs/undo.js";
import { now } from "../lib/api.js";
import { Connection } from "../lib/connection.js";
import { fill, h } from "../lib/dom.js";
import { count, dateTime, number } from "../lib/format.js";
import { field, form, input } from "../lib/forms.js";
import { changedTables, listOf, moment, showJob, summary } from "../lib/row_history.js";
import { actions, badge, button, card, empty, heading, table } from "../lib/ui.js";

/** @typedef {import("../lib/row_history.js").Transaction} Transaction */

/** @param {string} title @param {() => void} back @param {...import("../lib/dom.js").Content} content */
const detail = (title, back, ...content) => h(".stack", card(title, button("Back to the list", back, "small")), content);

/** @param {Connection} connection @param {Transaction} transaction @param {() => void} back */
function transactionView(connection, { id, xid, committed_at: time }, back) {
  const rows = h("div");
  showJob(connection.context, rows, "transaction", { ...connection.login, transaction_id: id }, changedTables);
  return detail(`Transaction ${xid}, committed ${dateTime(time)}`, back, undoView(connection, { transaction_id: id }), rows);
}

/** @param {import("../lib/context.js").Context} context */
export default async function transactionsPage(context) {
  const [connection, place, list] = [await Connection.open(context), h("div"), h("div")];
  const back = () => void fill(place, overview);
  connection.onchange = () => {
    fill(list);
    back();
  };
  /** @type {Set<string>} */
  const chosen = new Set();
  /** @param {Transaction} one */
  function chooser({ id, xid }) {
    const onchange = () => void (chosen.delete(id) || chosen.add(id));
    return h("input", { type: "checkbox", "aria-label": `Choose transaction ${xid}`, onchange });
  }
  function undoChosen() {
    if (!chosen.size) throw new Error("Choose the transactions in the list first.");
    fill(place, detail(count(chosen.size, "transaction"), back, undoView(connection, { transaction_ids: [...chosen] })));
  }
  /** @param {{since: string | null, until: string | null, tables: string[]}} period */
  function undoPeriod(period) {
    if (!period.since || !period.tables.length) throw new Error("List the transactions with a start and a table first.");
    const title = `All writes to ${period.tables.join(", ")} from ${dateTime(period.since)} to ${period.until ? dateTime(period.until) : "now"}`;
    fill(place, detail(title, back, undoView(connection, { ...period, until: period.until ?? new Date(now()).toISOString() })));
  }
  /** @type {Record<string, (one: any) => import("../lib/dom.js").Content>} */
  const columns = {
    Choose: chooser,
    Committed: (one) => [dateTime(one.committed_at), " ", one.ddl && badge("DDL", "warn"), h("small.muted", `xid ${one.xid}`)],
    Rows: (one) => `${number(one.rows)}${one.partial ? " or more" : ""}`,
    Tables: (/** @type {Transaction} */ one) =>
      one.tables.map((counts) => h("div", counts.table, h("small.muted", summary(counts)))),
    Actions: (one) => actions(button("Show", () => fill(place, transactionView(connection, one, back)), "small")),
  };
  /** @param {Record<string, any>} values */
  function search({ since, until, name }) {
    const period = { since: moment(since), until: moment(until), tables: listOf(name) };
    const none = empty("transactions", "No transactions", "Nothing was written there in this period.");
    const buttons = [button("Undo the chosen…", undoChosen, "small"), button("Undo the period…", () => undoPeriod(period), "small")];
    chosen.clear();
    return showJob(context, list, "transactions", { database_name: connection.database.value, ...period }, ({ transactions }) =>
      transactions.length ? card("Largest transactions", buttons, table(transactions, columns)) : h(".card", none),
    );
  }
  const fields = h(
    ".fields",
    field("From", input("since", { type: "datetime-local", step: 1 }), "Empty: an hour before the end."),
    field("To", input("until", { type: "datetime-local", step: 1 }), "Empty: now."),
    field("Table", input("name", { placeholder: "All" }), "Several: separate them by commas."),
  );
  const overview = h(".stack", h(".card.padded", form(fields, "List transactions", search)), list);
  back();
  const subtitle = `The 100 largest of a period on ${context.branch.name}. See what they did, and undo only the mistakes.`;
  return [heading("Transactions", subtitle, connection.fields), place];
}
