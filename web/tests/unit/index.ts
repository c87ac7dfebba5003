import './coverage.test';
import './error.test';
import './import.test';
import './manual.test';
import './places.test';
import './search.test';
import './sorting.test';
// Last, because it replaces the timers. No test before it may import the API's client, whose globals it replaces too.
import './work.test';
