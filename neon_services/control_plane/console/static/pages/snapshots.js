import { change, get, now, search } from "../lib/api.js";
import { h } from "../lib/dom.js";
import { dateTime, duration, stamp } from "../lib/format.js";
import { ask, confirmLoss, field, input, requireUnchanged, select } from "../lib/forms.js";
import { actions, badge, card, empty, heading, table, writeButton } from "../lib/ui.js";

const WEEKDAYS = ["Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday", "Sunday"];

function describe({ frequency, hour, day, month }) {
  const days = {
    daily: "Every day",
    weekly: `Every ${WEEKDAYS[(day ?? 1) - 1]}`,
    monthly: `Day ${day ?? 1} of every month`,
    yearly: `Day ${day ?? 1} of month ${month ?? 1}`,
  };
  return frequency === "hourly" ? "Every hour" : `${days[frequency]} at ${String(hour ?? 0).padStart(2, "0")}:00 UTC`;
}

function scheduleCard(context, schedule) {
  async function save(entries) {
    const path = `${context.branchPath}/backup_schedule`;
    requireUnchanged("the schedule", schedule, (await get(path)).schedule);
    await change("PUT", path, { schedule: entries });
    await context.done("Saved the schedule");
  }
  function add() {
    const hour = input("hour", { type: "number", min: 0, max: 23, value: 3, required: true });
    const frequencies = [
      ["hourly", "Every hour"],
      ["daily", "Every day"],
      ["weekly", "Every Monday"],
      ["monthly", "First of the month"],
    ];
    const fields = [
      field(
        "Frequency",
        select("frequency", frequencies, "daily", { onchange: (event) => (hour.disabled = event.target.value === "hourly") }),
      ),
      field("Hour (UTC)", hour),
      field("Days to keep", input("days", { type: "number", min: 1, max: 3660, value: 14, required: true })),
    ];
    ask("Schedule snapshots", h(".fields", fields), "Save", ({ frequency, hour, days }) => {
      const day = ["weekly", "monthly"].includes(frequency) ? 1 : undefined;
      return save([...schedule, { frequency, day, hour: hour && Number(hour), retention_seconds: days * 86400 }]);
    });
  }
  function remove(entry) {
    const losses = [
      `${describe(entry)}, ${context.branch.name} gets no snapshot any more. Existing ones stay until they expire.`,
    ];
    confirmLoss({ title: "Remove the schedule", losses, label: "Remove" }, () =>
      save(schedule.filter((other) => other !== entry)),
    );
  }
  const columns = {
    When: describe,
    "Kept for": (entry) => duration(entry.retention_seconds ?? 35 * 86400),
    Actions: (entry) => actions(writeButton("Remove", () => remove(entry), "small.bad")),
  };
  return card(
    "Schedule",
    writeButton("Add schedule", add, "small"),
    schedule.length ? table(schedule, columns) : h("p.padded.muted", "This branch gets no automatic snapshots."),
  );
}

function create(context) {
  ask(
    `Snapshot of ${context.branch.name}`,
    field("Name", input("name", { required: true, value: stamp(now()) })),
    "Create snapshot",
    async ({ name }) => {
      await change("POST", `${context.branchPath}/snapshot?${search({ name })}`);
      await context.done(`Created ${name}`);
    },
  );
}

function restore(context, snapshot) {
  const control = field(
    "Name of the new branch",
    input("name", { required: true, value: `restored_${stamp(now())}` }),
    "Inspect it, then reset another branch from it.",
  );
  ask(`Restore ${snapshot.name}`, control, "Create branch", async ({ name }) => {
    const { branch } = await change("POST", `${context.projectPath}/snapshots/${snapshot.id}/restore`, { name });
    await context.done(`Created ${name}`, context.link("branch", { branch: branch.id }));
  });
}

function remove(context, snapshot) {
  const losses = [
    `The data of ${dateTime(snapshot.timestamp ?? snapshot.created_at)} cannot be restored once it is older than the project's history.`,
  ];
  confirmLoss({ title: `Delete ${snapshot.name}`, losses, label: "Delete snapshot" }, async () => {
    await change("DELETE", `${context.projectPath}/snapshots/${snapshot.id}`);
    await context.done(`Deleted ${snapshot.name}`);
  });
}

/** @param {import("../lib/context.js").Context} context */
export default async function snapshotsPage(context) {
  const [{ snapshots }, { schedule }] = await Promise.all([
    get(`${context.projectPath}/snapshots`),
    get(`${context.branchPath}/backup_schedule`),
  ]);
  const ids = new Set(context.branches.map((branch) => branch.id));
  const own = snapshots.filter((snapshot) => snapshot.source_branch_id === context.branch.id);
  const orphans = snapshots.filter((snapshot) => !ids.has(snapshot.source_branch_id));
  const columns = {
    Name: (snapshot) => [h("strong", snapshot.name), " ", !snapshot.manual && badge("scheduled")],
    "Data of": (snapshot) => dateTime(snapshot.timestamp ?? snapshot.created_at),
    Expires: (snapshot) => (snapshot.expires_at ? dateTime(snapshot.expires_at) : "Never"),
    Actions: (snapshot) =>
      actions(
        writeButton("Restore", () => restore(context, snapshot), "small"),
        writeButton("Delete", () => remove(context, snapshot), "small.bad"),
      ),
  };
  return [
    heading(
      "Snapshots",
      "A snapshot keeps one point in time beyond the project's history.",
      writeButton("New snapshot", () => create(context), "primary"),
    ),
    scheduleCard(context, schedule),
    card(
      `Snapshots of ${context.branch.name}`,
      null,
      own.length
        ? table(own, columns)
        : empty("snapshots", "No snapshots yet", "Take one before a risky change. It copies no data."),
    ),
    orphans.length > 0 && card("Snapshots of deleted branches", null, table(orphans, columns)),
  ];
}
