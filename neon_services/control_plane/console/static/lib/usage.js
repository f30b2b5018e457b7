import { bytes, duration } from "./format.js";
import { facts } from "./ui.js";

/** The figures of a project or branch. @param {object} measured */
export function usage(measured) {
  const figures = {
    [measured.project_id ? "Logical size" : "Logical size, all branches added up"]: bytes(measured.logical_size),
    [measured.project_id ? "Stored size, without shared data" : "Stored size, compressed"]: bytes(measured.stored_size),
    "Time running, all endpoints": duration(measured.active_time_seconds),
    "WAL written": bytes(measured.written_data_bytes),
  };
  return facts(figures, "stats.card");
}
