import { bytes, duration } from "./format.js";
import { facts } from "./ui.js";

/** The figures of a project or branch. @param {object} measured */
export function usage(measured) {
  const figures = {
    [measured.project_id ? "Logical size" : "Logical size, all branches added up"]: bytes(measured.logical_size),
    "Stored size": bytes(measured.stored_size),
    "Compute time": duration(measured.compute_time_seconds),
    "Data written": bytes(measured.written_data_bytes),
  };
  return facts(figures, "stats.card");
}
