// The components that views are built from.
export { html, keyed, live, nothing, ref, repeat, svg } from "../core/lit.js";
export { loadStyles } from "../core/styles.js";
export { button, iconButton } from "./button.js";
export { confirmEffects } from "./confirm.js";
export { cli, command, copyable } from "./copy.js";
export { dialog } from "./dialog.js";
export { checkFields, field, fieldError, formValues, showFieldError } from "./field.js";
export { filterChips, selectFilter, tenantFilter } from "./filters.js";
export { icon } from "./icon.js";
export { findNames, namesOf, unknownName } from "./names.js";
export { card, details, emptyState, inlineCode, page, stat, stats, time } from "./page.js";
export { rangePicker, segmented } from "./segmented.js";
export { accessBadge, badge, coverageNote, notice, statusBadge, steps } from "./status.js";
export { listQuery, matches, paginate, table } from "./table.js";
export { toast } from "./toast.js";
export { warningNotices } from "./warnings.js";
