// First, because the console's modules read the globals when they are loaded.
import './globals';
import './coverage.test';
import './cutover.test';
import './error.test';
import './import.test';
import './lun.test';
import './manual.test';
import './places.test';
import './search.test';
import './sorting.test';
// Last, because it replaces the timers.
import './work.test';
