"""The parts of one attempt at a job function. `lakeshore.worker.execute` combines them."""
